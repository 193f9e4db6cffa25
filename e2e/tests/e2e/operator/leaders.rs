//! Tests of leader election: at most one operator writes at any time.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::world::{NAMESPACE, Operator, PATIENCE, World, condition};

/// Returns the number of successful reconciliations.
async fn reconciles(operator: &Operator) -> f64 {
    let metrics = operator.metrics().await;
    metrics
        .get("pawl_operator_reconcile_seconds_count{result=\"ok\"}")
        .copied()
        .unwrap_or_default()
}

/// Creates a policy and waits until the current leader has accepted it.
async fn works(world: &World, name: &str) {
    world
        .policy("shop", name, &json!({"backend": {"memory": {}}}))
        .await;
    world
        .until_policy("shop", name, "accepted", |status| {
            condition(status, "Accepted") == "True/Valid"
        })
        .await;
}

#[tokio::test]
async fn a_paused_leader_is_succeeded_and_writes_no_more() {
    let world = World::new().await;
    world.server.namespace("shop").await;

    let first = world.operator("pawl-operator-a");
    first.ready().await;
    first.until_it_leads().await;

    let second = world.operator("pawl-operator-b");
    second.ready().await;
    assert!(!second.leads().await);
    works(&world, "one").await;

    // The second operator takes over from a paused leader, but only after the Lease has expired.
    first.process.signal(Signal::STOP);
    let paused = Instant::now();
    second.until_it_leads().await;
    let waited = paused.elapsed();
    assert!(
        waited > Duration::from_secs(8),
        "the takeover happened after {waited:?}"
    );
    assert!(waited < PATIENCE, "the takeover happened after {waited:?}");
    works(&world, "two").await;

    // The former leader resumes with pending work, which it must drop.
    world
        .policy("shop", "three", &json!({"backend": {"memory": {}}}))
        .await;
    first.process.signal(Signal::CONT);
    works(&world, "four").await;
    let start = Instant::now();
    while first.leads().await {
        assert!(
            start.elapsed() < PATIENCE,
            "the former leader still leads: {}",
            first.process.log()
        );
        sleep(Duration::from_millis(20)).await;
    }

    let before = reconciles(&first).await;
    works(&world, "five").await;
    assert_eq!(
        reconciles(&first).await.to_bits(),
        before.to_bits(),
        "the former leader reconciled after the takeover"
    );
    assert!(second.leads().await);

    // A leader that shuts down releases the Lease immediately.
    let start = Instant::now();
    let succeeds = async {
        first.until_it_leads().await;
        start.elapsed()
    };
    let (ended, succeeded) = tokio::join!(second.stopped(), succeeds);
    assert!(
        ended < Duration::from_secs(10),
        "the leader exited after {ended:?}"
    );
    assert!(
        succeeded < Duration::from_secs(6),
        "the takeover happened after {succeeded:?}"
    );
    works(&world, "six").await;

    let leases: Api<Lease> = Api::namespaced(world.client.clone(), NAMESPACE);
    let spec = leases.get("pawl-operator").await.unwrap().spec.unwrap();
    assert!(
        spec.holder_identity
            .unwrap()
            .starts_with("pawl-operator-a_")
    );
    assert!(spec.lease_transitions.unwrap() >= 2);
}
