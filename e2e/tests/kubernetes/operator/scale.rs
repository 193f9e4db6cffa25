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
    harness::{OperatorHarness, TIMEOUT, condition},
    node::SimulatedNode,
};

const POLICY_COUNT: usize = 500;
const POD_COUNT: usize = 200;
/// How many pods use the policy that the test changes.
const AFFECTED_PODS: usize = 50;
/// How long a policy change may take to propagate.
///
/// The guarantee is 5 s, but tests run concurrently on a busy machine, so this bound is generous
/// and the measured time is printed. If unresponsive pods delayed the others, propagation would
/// take minutes.
const MAX_PROPAGATION_TIME: Duration = Duration::from_mins(1);
/// How long the test watches an idle operator for writes.
const IDLE_PERIOD: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "creates hundreds of policies and pods"]
async fn many_policies_and_pods() {
    let harness = OperatorHarness::new().await;
    let operator = harness.start_serving_operator().await;
    operator.wait_until_leader().await;
    let mut node = SimulatedNode::new(&harness, "shop").await;

    let start = Instant::now();
    let spec = json!({"backend": {"memory": {}}, "keys": {"allow": ["account/*", "order/*"]}});
    let names: Vec<_> = (0..POLICY_COUNT).map(|n| format!("policy-{n}")).collect();
    stream::iter(&names)
        .for_each_concurrent(16, async |name| {
            harness.apply_policy("shop", name, &spec).await;
        })
        .await;

    let count_accepted = async || {
        let policies = harness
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
    let mut accepted_before = 0;
    let mut last_progress = Instant::now();
    while accepted_before < POLICY_COUNT {
        let accepted_now = count_accepted().await;
        if accepted_now > accepted_before {
            accepted_before = accepted_now;
            last_progress = Instant::now();
        }
        assert!(
            last_progress.elapsed() < TIMEOUT,
            "stuck at {accepted_now} accepted policies"
        );
        sleep(Duration::from_millis(200)).await;
    }
    println!(
        "{POLICY_COUNT} policies accepted after {:?}",
        start.elapsed()
    );

    let start = Instant::now();
    // The first pods all use `policy-0`, and each of the others has a policy of its own.
    for n in 0..POD_COUNT {
        let policy = if n < AFFECTED_PODS { 0 } else { n };
        node.run_pod(&format!("app-{n}"), &format!("policy-{policy}"))
            .await;
    }
    println!("{POD_COUNT} pods created after {:?}", start.elapsed());

    let ready_on_pods = |pod_count: usize| {
        move |status: &serde_json::Value| {
            condition(status, "Ready") == "True/Ready" && status["pods"]["current"] == pod_count
        }
    };
    harness
        .wait_for_status(
            "shop",
            "policy-0",
            "ready everywhere",
            ready_on_pods(AFFECTED_PODS),
        )
        .await;
    for n in AFFECTED_PODS..POD_COUNT {
        let name = format!("policy-{n}");
        harness
            .wait_for_status("shop", &name, "ready", ready_on_pods(1))
            .await;
    }

    // A change reaches all sidecars.
    let start = Instant::now();
    let changed = json!({"spec": {"lease": {"ttl": "20s"}}});
    let params = PatchParams::default();
    harness
        .policies("shop")
        .patch("policy-0", &params, &Patch::Merge(changed))
        .await
        .unwrap();
    stream::iter(&node.pods[..AFFECTED_PODS])
        .for_each_concurrent(8, |pod| pod.wait_for_generation("policy-0", Some(2)))
        .await;

    let served = start.elapsed();
    harness
        .wait_for_status("shop", "policy-0", "propagated", |status| {
            status["observedGeneration"] == 2 && ready_on_pods(AFFECTED_PODS)(status)
        })
        .await;
    println!(
        "a change served by {AFFECTED_PODS} sidecars after {served:?}, reported after {:?}",
        start.elapsed()
    );
    assert!(served < MAX_PROPAGATION_TIME, "{served:?}");

    // An idle operator writes nothing.
    sleep(Duration::from_secs(3)).await;
    let before = write_counts(&harness).await;
    sleep(IDLE_PERIOD).await;
    let after = write_counts(&harness).await;

    let mut written = after.clone();
    written.retain(|name, count| {
        *count -= before.get(name).copied().unwrap_or_default();
        *count > 0
    });
    println!("writes while idle for {IDLE_PERIOD:?}: {written:?}");
    assert!(
        written.is_empty(),
        "{written:?}: {:#?}",
        recent_events(&harness).await
    );

    let resident = operator.resident_bytes().await;
    println!(
        "operator with {POLICY_COUNT} policies and {POD_COUNT} pods: {:.1} MB resident",
        resident / 1e6
    );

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
#[ignore = "creates hundreds of policies and pods"]
async fn unresponsive_pods_do_not_delay_others() {
    const UNRESPONSIVE_PODS: usize = 400;
    let harness = OperatorHarness::new().await;
    let operator = harness.start_serving_operator().await;
    operator.wait_until_leader().await;
    let mut node = SimulatedNode::new(&harness, "shop").await;

    let spec = json!({"backend": {"memory": {}}});
    harness.apply_policy("shop", "silent", &spec).await;
    harness.apply_policy("shop", "payments", &spec).await;

    // Nothing accepts connections on this listener, so requests to it hang.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let names: Vec<_> = (0..UNRESPONSIVE_PODS)
        .map(|n| format!("silent-{n}"))
        .collect();
    stream::iter(&names)
        .for_each_concurrent(8, async |name| {
            node.create_pod(name, "silent", Some(address)).await;
        })
        .await;

    node.run_pod("app", "payments").await;

    for generation in 2..5 {
        let start = Instant::now();
        let changed = json!({"spec": {"lease": {"ttl": format!("{generation}0s")}}});
        let params = PatchParams::default();
        let policies = harness.policies("shop");
        policies
            .patch("payments", &params, &Patch::Merge(changed))
            .await
            .unwrap();
        harness
            .wait_for_status("shop", "payments", "propagated", |status| {
                status["observedGeneration"] == generation
                    && condition(status, "Ready") == "True/Ready"
            })
            .await;

        println!(
            "with {UNRESPONSIVE_PODS} unresponsive pods, a change was reported after {:?}",
            start.elapsed()
        );
        assert!(
            start.elapsed() < MAX_PROPAGATION_TIME,
            "{:?}",
            start.elapsed()
        );
    }
}

/// Returns the 20 most recent events with their timestamps, for failure messages.
async fn recent_events(harness: &OperatorHarness) -> Vec<String> {
    let events: Api<Event> = Api::namespaced(harness.client.clone(), "shop");
    let events = events.list(&ListParams::default()).await.unwrap();
    let mut lines: Vec<_> = events
        .items
        .into_iter()
        .map(|event| {
            let name = event
                .regarding
                .and_then(|policy| policy.name)
                .unwrap_or_default();
            let time = event.event_time.map_or_default(|time| time.0.to_string());
            format!("{time} {name}: {}", event.note.unwrap_or_default())
        })
        .collect();

    lines.sort_unstable();
    lines.split_off(lines.len().saturating_sub(20))
}

/// Returns the API server's count of write requests for each resource that the operator writes.
/// Leases are left out, because the leader keeps renewing its own.
async fn write_counts(harness: &OperatorHarness) -> BTreeMap<String, u64> {
    let request = http::Request::get("/metrics").body(Vec::new()).unwrap();
    let text = harness.client.request_text(request).await.unwrap();

    let mut counts = BTreeMap::new();
    for line in text
        .lines()
        .filter(|line| line.starts_with("apiserver_request_total{"))
    {
        let write_verbs = ["PUT", "POST", "PATCH", "DELETE", "APPLY"];
        let is_write = write_verbs
            .iter()
            .any(|verb| line.contains(&format!("verb=\"{verb}\"")));

        let operator_resources = [
            "lockpolicies",
            "configmaps",
            "pods",
            "events",
            "mutatingwebhookconfigurations",
        ];
        let Some(resource) = operator_resources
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
