//! Tests that `Propagated` tells which settings the pods really use.

use kube::api::DeleteParams;
use pawl_e2e::sidecar::{
    POLICY_NAME,
    requests::{acquire, call, redis_spec, start_redis},
};
use serde_json::Value;

use super::{
    harness::{OperatorHarness, condition},
    node::SimulatedNode,
};

/// Applies the policy, and returns its status once that version counts as propagated.
async fn propagate(harness: &OperatorHarness, spec: &Value) -> String {
    let policy = harness.apply_policy("shop", POLICY_NAME, spec).await;
    let is_propagated = |status: &Value| {
        status["observedGeneration"].as_i64() == policy.metadata.generation
            && condition(status, "Propagated") == "True/UpToDate"
    };

    let (status, _) = harness
        .wait_for_status("shop", POLICY_NAME, "propagated", is_propagated)
        .await;
    status.to_string()
}

async fn run_pod_with(harness: &OperatorHarness, spec: &Value) -> SimulatedNode {
    let mut node = SimulatedNode::new(harness, "shop").await;
    harness.apply_policy("shop", POLICY_NAME, spec).await;
    node.run_pod("app-1", POLICY_NAME).await;
    propagate(harness, spec).await;
    node
}

/// Both policies have generation 1.
#[tokio::test]
#[ignore = "starts another API server"]
async fn a_recreated_policy_is_propagated_only_when_the_pods_have_it() {
    let redis = start_redis(&[]);
    let mut spec = redis_spec(&redis.url());
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    let node = run_pod_with(&harness, &spec).await;

    let policies = harness.policies("shop");
    policies
        .delete(POLICY_NAME, &DeleteParams::default())
        .await
        .unwrap();
    spec["lease"]["ttl"] = "7s".into();
    propagate(&harness, &spec).await;

    let sidecar = &node.pods[0].sidecar;
    let (lease, _) = acquire(sidecar, "report", "").await;
    let state = call(sidecar, "GET", &lease, "").await;
    assert_eq!(state.body["ttlMs"], 7_000, "the pod has the old policy");
}

#[tokio::test]
#[ignore = "waits for the operator's next poll"]
async fn a_pod_is_named_while_it_has_a_lease_on_earlier_settings() {
    let redis = start_redis(&[]);
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    let mut spec = redis_spec(&redis.url());
    let node = run_pod_with(&harness, &spec).await;
    let sidecar = &node.pods[0].sidecar;
    let (lease, _) = acquire(sidecar, "leader", r#"{"ttl":"10s"}"#).await;

    spec["backend"]["redis"]["keepTokens"] = "3h".into();
    let status = propagate(&harness, &spec).await;
    assert!(
        status.contains("earlier settings of spec.backend in: app-1"),
        "{status}"
    );

    assert_eq!(call(sidecar, "DELETE", &lease, "").await.status, 204);
    let names_no_pod = |status: &Value| !status.to_string().contains("app-1");
    harness
        .wait_for_status("shop", POLICY_NAME, "cleared", names_no_pod)
        .await;
}
