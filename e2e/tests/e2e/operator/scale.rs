//! Tests one operator with many policies and pods, and prints the resources that it needs.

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
/// The number of pods that use the changed policy.
const CHANGED: usize = 50;
/// The guarantee is 5 s, but tests run concurrently on a busy machine, so the measured time is printed. If silent pods delayed others, it
/// would take minutes.
const AT_ONCE: Duration = Duration::from_mins(1);
/// The limit for a release build; a debug build needs more memory.
const MEMORY: f64 = 30e6;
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
    // How long it takes depends on the other tests, but it always goes on.
    let (mut last, mut since) = (0, Instant::now());
    while last < POLICIES {
        let now = accepted().await;
        if now > last {
            (last, since) = (now, Instant::now());
        }
        assert!(since.elapsed() < PATIENCE, "{now} accepted, and no more");
        sleep(Duration::from_millis(200)).await;
    }
    println!("{POLICIES} policies accepted after {:?}", start.elapsed());

    let start = Instant::now();
    for n in 0..PODS {
        let policy = if n < CHANGED { 0 } else { n };
        node.run(&format!("app-{n}"), &format!("policy-{policy}"))
            .await;
    }
    println!("{PODS} pods made after {:?}", start.elapsed());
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
        "a change served by {CHANGED} sidecars after {served:?}, told after {:?}",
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
    println!("written in {QUIET:?} without a reason: {written:?}");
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
        "reconciles: {}, processor time {} s",
        metrics["pawl_operator_reconcile_seconds_count{result=\"ok\"}"],
        metrics["process_cpu_seconds_total"]
    );
}

/// Connection attempts to these pods get no answer, as behind a NetworkPolicy.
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
            "beside {SILENT} silent pods a change was told after {:?}",
            start.elapsed()
        );
        assert!(start.elapsed() < AT_ONCE, "{:?}", start.elapsed());
    }
}

/// The newest events of the policies, with their times.
async fn last_events(world: &World) -> Vec<String> {
    let events: Api<Event> = Api::namespaced(world.client.clone(), "shop");
    let events = events.list(&ListParams::default()).await.unwrap();
    let mut lines: Vec<_> = events
        .items
        .into_iter()
        .map(|event| {
            let name = event.regarding.and_then(|policy| policy.name);
            let time = event.event_time.map(|time| time.0.to_string());
            let (name, time) = (name.unwrap_or_default(), time.unwrap_or_default());
            format!("{time} {name}: {}", event.note.unwrap_or_default())
        })
        .collect();
    lines.sort_unstable();
    lines.split_off(lines.len().saturating_sub(20))
}

/// The number of writes to the API server by verb and resource, except those to Leases, of the tests and of the API
/// server itself.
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
