//! Tests one operator with many policies and pods, and prints its resource usage.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream};
use k8s_openapi::api::events::v1::Event;
use kube::{
    Api,
    api::{ListParams, Patch, PatchParams},
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::operator::{
    node::Node,
    world::{PATIENCE, World, condition},
};

const POLICIES: usize = 500;
const PODS: usize = 200;
/// How many pods use the policy that the test changes.
const CHANGED: usize = 50;
/// How long a policy change may take to propagate.
///
/// The guarantee is 5 s, but tests run concurrently on a busy machine, so this bound is generous
/// and the measured time is printed. If unresponsive pods delayed the others, propagation would
/// take minutes.
const AT_ONCE: Duration = Duration::from_mins(1);
/// The maximum resident memory of a release build. Debug builds need more and are not checked.
const MEMORY: f64 = 30e6;
/// How long the test watches an idle operator for writes.
const QUIET: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_policies_and_pods() {
    let world = World::new().await;
    let operator = world.running().await;
    operator.until_it_leads().await;
    let mut node = Node::new(&world, "shop").await;

    let start = Instant::now();
    let spec = json!({"backend": {"memory": {}}, "keys": {"allow": ["account/*", "order/*"]}});
    let names: Vec<_> = (0..POLICIES).map(|n| format!("policy-{n}")).collect();
    stream::iter(&names)
        .for_each_concurrent(16, async |name| {
            world.policy("shop", name, &spec).await;
        })
        .await;

    let accepted = async || {
        let policies = world
            .policies("shop")
            .list(&ListParams::default())
            .await
            .unwrap();
        let is_accepted = |policy: &&pawl_crds::LockPolicy| {
            let status = serde_json::to_value(&policy.status).unwrap();
            condition(&status, "Accepted") == "True/Valid"
        };
        policies.items.iter().filter(is_accepted).count()
    };

    // The total time depends on the load from other tests, so only require steady progress.
    let mut last = 0;
    let mut last_progress = Instant::now();
    while last < POLICIES {
        let now = accepted().await;
        if now > last {
            last = now;
            last_progress = Instant::now();
        }
        assert!(
            last_progress.elapsed() < PATIENCE,
            "stuck at {now} accepted policies"
        );
        sleep(Duration::from_millis(200)).await;
    }
    println!("{POLICIES} policies accepted after {:?}", start.elapsed());

    let start = Instant::now();
    for n in 0..PODS {
        let policy = if n < CHANGED { 0 } else { n };
        node.run(&format!("app-{n}"), &format!("policy-{policy}"))
            .await;
    }
    println!("{PODS} pods created after {:?}", start.elapsed());

    let all = |bound: usize| {
        move |status: &serde_json::Value| {
            condition(status, "Ready") == "True/Ready" && status["pods"]["current"] == bound
        }
    };
    world
        .until_policy("shop", "policy-0", "ready everywhere", all(CHANGED))
        .await;
    for n in CHANGED..PODS {
        let name = format!("policy-{n}");
        world.until_policy("shop", &name, "ready", all(1)).await;
    }

    // A change reaches all sidecars.
    let start = Instant::now();
    let changed = json!({"spec": {"lease": {"ttl": "20s"}}});
    let params = PatchParams::default();
    world
        .policies("shop")
        .patch("policy-0", &params, &Patch::Merge(changed))
        .await
        .unwrap();
    stream::iter(&node.pods[..CHANGED])
        .for_each_concurrent(8, |pod| pod.until_it_serves("policy-0", Some(2)))
        .await;

    let served = start.elapsed();
    world
        .until_policy("shop", "policy-0", "propagated", |status| {
            status["observedGeneration"] == 2 && all(CHANGED)(status)
        })
        .await;
    println!(
        "a change served by {CHANGED} sidecars after {served:?}, reported after {:?}",
        start.elapsed()
    );
    assert!(served < AT_ONCE, "{served:?}");

    // An idle operator writes nothing.
    sleep(Duration::from_secs(3)).await;
    let before = writes(&world).await;
    sleep(QUIET).await;
    let after = writes(&world).await;

    let mut written = after.clone();
    written.retain(|name, count| {
        *count -= before.get(name).copied().unwrap_or_default();
        *count > 0
    });
    println!("writes while idle for {QUIET:?}: {written:?}");
    assert!(
        written.is_empty(),
        "{written:?}: {:#?}",
        last_events(&world).await
    );

    let resident = operator.resident().await;
    println!(
        "operator with {POLICIES} policies and {PODS} pods: {:.1} MB resident",
        resident / 1e6
    );
    if !cfg!(debug_assertions) {
        assert!(resident <= MEMORY, "{resident} bytes");
    }

    let metrics = operator.metrics().await;
    println!(
        "reconciles: {}, CPU time {} s",
        metrics["pawl_operator_reconcile_seconds_count{result=\"ok\"}"],
        metrics["process_cpu_seconds_total"]
    );
}

/// Pods that never respond to the operator, as if they were behind a NetworkPolicy, must not delay
/// a change for other pods.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_pods_do_not_delay_others() {
    const SILENT: usize = 400;
    let world = World::new().await;
    let operator = world.running().await;
    operator.until_it_leads().await;
    let mut node = Node::new(&world, "shop").await;

    let spec = json!({"backend": {"memory": {}}});
    world.policy("shop", "silent", &spec).await;
    world.policy("shop", "payments", &spec).await;

    // Nothing accepts connections on this listener, so requests to it hang.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let names: Vec<_> = (0..SILENT).map(|n| format!("silent-{n}")).collect();
    stream::iter(&names)
        .for_each_concurrent(8, async |name| {
            node.create(name, "silent", Some(address)).await;
        })
        .await;

    node.run("app", "payments").await;

    for generation in 2..5 {
        let start = Instant::now();
        let changed = json!({"spec": {"lease": {"ttl": format!("{generation}0s")}}});
        let params = PatchParams::default();
        let policies = world.policies("shop");
        policies
            .patch("payments", &params, &Patch::Merge(changed))
            .await
            .unwrap();
        world
            .until_policy("shop", "payments", "propagated", |status| {
                status["observedGeneration"] == generation
                    && condition(status, "Ready") == "True/Ready"
            })
            .await;

        println!(
            "with {SILENT} unresponsive pods, a change was reported after {:?}",
            start.elapsed()
        );
        assert!(start.elapsed() < AT_ONCE, "{:?}", start.elapsed());
    }
}

/// Returns the 20 most recent events with their timestamps, for failure messages.
async fn last_events(world: &World) -> Vec<String> {
    let events: Api<Event> = Api::namespaced(world.client.clone(), "shop");
    let events = events.list(&ListParams::default()).await.unwrap();
    let mut lines: Vec<_> = events
        .items
        .into_iter()
        .map(|event| {
            let name = event
                .regarding
                .and_then(|policy| policy.name)
                .unwrap_or_default();
            let time = event
                .event_time
                .map(|time| time.0.to_string())
                .unwrap_or_default();
            format!("{time} {name}: {}", event.note.unwrap_or_default())
        })
        .collect();

    lines.sort_unstable();
    lines.split_off(lines.len().saturating_sub(20))
}

/// Returns the API server's count of write requests for each resource that the operator writes.
/// Leases are left out, because the leader keeps renewing its own.
async fn writes(world: &World) -> BTreeMap<String, u64> {
    let request = http::Request::get("/metrics").body(Vec::new()).unwrap();
    let text = world.client.request_text(request).await.unwrap();

    let mut counts = BTreeMap::new();
    for line in text
        .lines()
        .filter(|line| line.starts_with("apiserver_request_total{"))
    {
        let writes = ["PUT", "POST", "PATCH", "DELETE", "APPLY"];
        let is_write = writes
            .iter()
            .any(|verb| line.contains(&format!("verb=\"{verb}\"")));

        let ours = [
            "lockpolicies",
            "configmaps",
            "pods",
            "events",
            "mutatingwebhookconfigurations",
        ];
        let Some(resource) = ours
            .iter()
            .find(|name| line.contains(&format!("resource=\"{name}\"")))
        else {
            continue;
        };

        if is_write && let Some((_, count)) = line.rsplit_once(' ') {
            let count = count.parse::<f64>().unwrap_or_default();
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a counter"
            )]
            let count = count as u64;
            *counts.entry((*resource).to_owned()).or_default() += count;
        }
    }

    counts
}
