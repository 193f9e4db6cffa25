//! Tests of leader election: at most one operator writes at any time.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::Instant;

use super::harness::{
    NAMESPACE, OperatorHarness, OperatorProcess, TIMEOUT, condition, wait_for_operator,
};

/// Returns the number of successful reconciliations.
async fn reconcile_count(operator: &OperatorProcess) -> f64 {
    let metrics = operator.metrics().await;
    metrics
        .get("pawl_operator_reconcile_seconds_count{result=\"ok\"}")
        .copied()
        .unwrap_or_default()
}

/// Creates a policy and waits until the current leader has accepted it.
async fn assert_policy_is_accepted(harness: &OperatorHarness, name: &str) {
    harness
        .apply_policy("shop", name, &json!({"backend": {"memory": {}}}))
        .await;
    harness
        .wait_for_status("shop", name, "accepted", |status| {
            condition(status, "Accepted") == "True/Valid"
        })
        .await;
}

#[tokio::test]
async fn a_paused_leader_is_replaced_and_stops_writing() {
    let harness = OperatorHarness::new().await;
    harness.server.create_namespace("shop").await;

    let first = harness.start_operator("pawl-operator-a");
    first.wait_until_ready().await;
    first.wait_until_leader().await;

    let second = harness.start_operator("pawl-operator-b");
    second.wait_until_ready().await;
    assert!(!second.is_leader().await);
    assert_policy_is_accepted(&harness, "one").await;

    // The second operator takes over from a paused leader, but only after the Lease has expired.
    first.process.signal(Signal::STOP);
    let paused_at = Instant::now();
    second.wait_until_leader().await;
    let waited = paused_at.elapsed();
    assert!(
        waited > Duration::from_secs(8),
        "the takeover happened after {waited:?}"
    );
    assert!(waited < TIMEOUT, "the takeover happened after {waited:?}");
    assert_policy_is_accepted(&harness, "two").await;

    // The former leader resumes with pending work, which it must drop.
    harness
        .apply_policy("shop", "three", &json!({"backend": {"memory": {}}}))
        .await;
    first.process.signal(Signal::CONT);
    assert_policy_is_accepted(&harness, "four").await;
    wait_for_operator("the former leader to step down")
        .with_log(&|| first.process.log())
        .until(async || !first.is_leader().await)
        .await;

    let before = reconcile_count(&first).await;
    assert_policy_is_accepted(&harness, "five").await;
    assert_eq!(
        reconcile_count(&first).await.to_bits(),
        before.to_bits(),
        "the former leader reconciled after the takeover"
    );
    assert!(second.is_leader().await);

    // A leader that shuts down releases the Lease immediately.
    let start = Instant::now();
    let takeover = async {
        first.wait_until_leader().await;
        start.elapsed()
    };
    let (shutdown_time, takeover_time) = tokio::join!(second.terminate(), takeover);
    assert!(
        shutdown_time < Duration::from_secs(10),
        "the leader exited after {shutdown_time:?}"
    );
    assert!(
        takeover_time < Duration::from_secs(6),
        "the takeover happened after {takeover_time:?}"
    );
    assert_policy_is_accepted(&harness, "six").await;

    let leases: Api<Lease> = Api::namespaced(harness.client.clone(), NAMESPACE);
    let spec = leases.get("pawl-operator").await.unwrap().spec.unwrap();
    assert!(
        spec.holder_identity
            .unwrap()
            .starts_with("pawl-operator-a_")
    );
    assert!(spec.lease_transitions.unwrap() >= 2);
}
