//! Tests that the label `pawl.dev/leading` follows a lock that real sidecars hold in Redis.

use std::{net::Ipv4Addr, time::Duration};

use k8s_openapi::api::events::v1::Event;
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use pawl_e2e::{
    harness::wait_for,
    server::webhook::PodWebhook,
    sidecar::{
        POLICY_NAME,
        requests::{acquire, call, redis_spec, start_redis},
    },
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};

use super::{
    harness::{OperatorHarness, TIMEOUT},
    node::SimulatedNode,
};

const NAMESPACE: &str = "shop";
const KEY: &str = "leader";
const WAIT: &str = r#"{"wait":"30s","ttl":"5s","renew":"auto"}"#;

/// Returns a node whose pods compete for [`KEY`] in the Redis at `url`.
async fn create_group(harness: &OperatorHarness, namespace: &str, url: &str) -> SimulatedNode {
    let mut node = SimulatedNode::new(harness, namespace).await;
    node.leader_key = Some(format!("{POLICY_NAME}/{KEY}"));
    harness
        .apply_policy(namespace, POLICY_NAME, &redis_spec(url))
        .await;
    node
}

async fn run_two_pods(harness: &OperatorHarness, url: &str) -> SimulatedNode {
    let mut node = create_group(harness, NAMESPACE, url).await;
    for name in ["a", "b"] {
        node.run_pod(name, POLICY_NAME).await;
    }
    for pod in &node.pods {
        pod.wait_for_generation(POLICY_NAME, Some(1)).await;
    }
    node
}

async fn leader(harness: &OperatorHarness) -> Option<String> {
    let params = ListParams::default().labels("pawl.dev/leading=true");
    let pods = harness.pods(NAMESPACE).list(&params).await.unwrap().items;

    assert!(pods.len() <= 1, "{pods:?}");
    Some(pods.first()?.name_any())
}

async fn wait_for_leader(harness: &OperatorHarness, expected: Option<&str>) {
    wait_for(&format!("the leader to be {expected:?}"))
        .within(TIMEOUT)
        .until(async || leader(harness).await.as_deref() == expected)
        .await;
}

#[tokio::test]
#[ignore = "waits for a ttl and for a second operator"]
async fn the_label_follows_the_lock() {
    let redis = start_redis(&[]);
    let harness = OperatorHarness::new().await;
    let operator = harness.start_serving_operator().await;
    let node = run_two_pods(&harness, &redis.url()).await;
    let (a, b) = (&node.pods[0].sidecar, &node.pods[1].sidecar);

    let (lease, _) = acquire(a, KEY, WAIT).await;
    wait_for_leader(&harness, Some("a")).await;
    call(a, "DELETE", &lease, "").await;
    wait_for_leader(&harness, None).await;

    // A silent pod keeps the label after a poll has timed out, until another pod has the key.
    acquire(b, KEY, WAIT).await;
    wait_for_leader(&harness, Some("b")).await;
    b.signal(Signal::STOP);
    sleep(Duration::from_secs(4)).await;
    assert_eq!(leader(&harness).await.as_deref(), Some("b"));
    let (lease, _) = acquire(a, KEY, WAIT).await;
    wait_for_leader(&harness, Some("a")).await;
    b.signal(Signal::CONT);

    // Without an operator, the lock moves and the label stays (invariant: Independent data path).
    operator.terminate().await;
    call(a, "DELETE", &lease, "").await;
    acquire(b, KEY, WAIT).await;
    assert_eq!(leader(&harness).await.as_deref(), Some("a"));

    // A pod that is being deleted can lead until it has ended.
    let (pods, params) = (harness.pods(NAMESPACE), PatchParams::default());
    let finalizer = Patch::Merge(json!({"metadata": {"finalizers": ["example.org/keep"]}}));
    pods.patch("b", &params, &finalizer).await.unwrap();
    pods.delete("b", &DeleteParams::default()).await.unwrap();
    let _operator = harness.start_operator("pawl-operator-b");
    wait_for_leader(&harness, Some("b")).await;

    b.kill();
    let ended = Patch::Merge(json!({"status": {"phase": "Failed"}}));
    pods.patch_status("b", &params, &ended).await.unwrap();
    wait_for_leader(&harness, None).await;

    // A pod that leaves its group loses the label.
    acquire(a, KEY, WAIT).await;
    wait_for_leader(&harness, Some("a")).await;
    let leave = Patch::Merge(json!({"metadata": {"annotations": {"pawl.dev/leader": null}}}));
    pods.patch("a", &params, &leave).await.unwrap();
    wait_for_leader(&harness, None).await;
}

/// The chart's admission policy refuses the operator's patch together with the foreign label.
#[tokio::test]
#[ignore = "starts another API server"]
async fn a_webhook_that_blocks_the_label_causes_an_event() {
    let redis = start_redis(&[]);
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    let node = run_two_pods(&harness, &redis.url()).await;

    let add_label = |_: &_| json!([{"op": "add", "path": "/metadata/labels/team", "value": "a"}]);
    let webhook = PodWebhook::start(Ipv4Addr::LOCALHOST.into(), add_label);
    let configuration = webhook.configuration("labels", "UPDATE", "pawl.dev/inject");
    harness.server.apply(&configuration).await;
    let pods = harness.pods(NAMESPACE);
    let has_foreign_label = async || {
        let dry_run = PatchParams::default().dry_run();
        let pod = pods.patch("a", &dry_run, &Patch::Merge(json!({}))).await;
        pod.unwrap().labels().contains_key("team")
    };
    wait_for("the webhook to be called")
        .until(has_foreign_label)
        .await;

    acquire(&node.pods[0].sidecar, KEY, WAIT).await;
    let events: Api<Event> = Api::namespaced(harness.client.clone(), NAMESPACE);
    let failures = async || {
        let params = ListParams::default().fields("reason=PodUpdateFailed");
        let mut failures = events.list(&params).await.unwrap().items;
        // The webhook may also block the annotation that makes a new pod reload its policies.
        let is_for_label = |action: &str| action.starts_with("Patch/pawl.dev/leading/");
        failures.retain(|event| event.action.as_deref().is_some_and(is_for_label));
        failures
    };
    wait_for("an event")
        .until(async || !failures().await.is_empty())
        .await;

    // The retries must not repeat it.
    sleep(Duration::from_secs(3)).await;
    let [event] = <[Event; 1]>::try_from(failures().await).unwrap();
    assert_eq!(event.series, None);
    assert!(event.note.unwrap().contains("may not change pod labels"));

    // This is the documented remedy.
    let mut exempting: Value = configuration.parse().unwrap();
    let is_other = "request.userInfo.username != 'system:serviceaccount:pawl-system:pawl-operator'";
    exempting["webhooks"][0]["matchConditions"] =
        json!([{"name": "other", "expression": is_other}]);
    harness.server.apply(&exempting.to_string()).await;
    wait_for_leader(&harness, Some("a")).await;
}

mod alone {
    use super::*;

    /// The tenant has more pods than the operator polls at a time, and each poll takes a full
    /// timeout.
    #[tokio::test]
    #[ignore = "creates 400 pods"]
    async fn silent_pods_do_not_delay_the_label_of_another_namespace() {
        let redis = start_redis(&[]);
        let harness = OperatorHarness::new().await;
        let _operator = harness.start_serving_operator().await;
        let node = run_two_pods(&harness, &redis.url()).await;

        let never_accepts = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = never_accepts.local_addr().ok();
        let tenant = create_group(&harness, "tenant", &redis.url()).await;
        for number in 0..400 {
            let name = format!("silent-{number}");
            tenant.create_pod(&name, POLICY_NAME, address).await;
        }

        let mut delays = Vec::new();
        for pod in node.pods.iter().cycle().take(7) {
            let (lease, _) = acquire(&pod.sidecar, KEY, WAIT).await;
            let granted_at = Instant::now();
            wait_for_leader(&harness, Some(&pod.name)).await;
            delays.push(granted_at.elapsed());
            call(&pod.sidecar, "DELETE", &lease, "").await;
        }

        delays.sort();
        println!("the label followed the lock after {delays:?}");
        let median = delays[delays.len() / 2];
        assert!(median < Duration::from_secs(2), "{delays:?}");
    }
}
