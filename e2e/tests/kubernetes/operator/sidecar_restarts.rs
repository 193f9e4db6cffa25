//! A sidecar restarts while its `Correctness` policy moves to another schema. The new process knows
//! no lease, but the application still has one (invariant: One backend for each key).

use std::time::Duration;

use kube::api::{DeleteParams, Patch, PatchParams};
use pawl_e2e::{
    harness::wait_for,
    server::postgres::{PostgresOptions, PostgresServer},
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call, retry_until_status},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    harness::{OperatorHarness, TIMEOUT, condition},
    node::SimulatedNode,
};

const TTL: Duration = Duration::from_secs(15);

#[tokio::test]
#[ignore = "waits for two ttls"]
async fn a_move_waits_for_the_leases_of_a_restarted_sidecar() {
    let was_polled = true;
    restart_during_move(was_polled).await;
}

#[tokio::test]
#[ignore = "waits for two ttls"]
async fn a_restart_before_the_first_poll_counts_too() {
    let was_polled = false;
    restart_during_move(was_polled).await;
}

async fn restart_during_move(was_polled: bool) {
    let postgres = PostgresServer::start(PostgresOptions::default());
    let spec = |schema: &str| {
        let url = postgres.url().replace("//", "//postgres@");
        let ttl = format!("{}s", TTL.as_secs());
        json!({
            "purpose": "Correctness", "backend": {"postgres": {"url": url, "schema": schema}},
            "lease": {"ttl": ttl, "maxTtl": ttl},
        })
    };

    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    let mut node = SimulatedNode::new(&harness, "shop").await;
    harness
        .apply_policy("shop", POLICY_NAME, &spec("old"))
        .await;
    for (name, delays_status) in [("rival", false), ("holder", !was_polled)] {
        node.delays_status = delays_status;
        node.run_pod(name, POLICY_NAME).await;
        let pod = node.pods.last().unwrap();
        pod.wait_for_generation(POLICY_NAME, Some(1)).await;
    }
    let mut holder = node.pods.pop().unwrap().sidecar;
    let rival = &node.pods[0].sidecar;
    let (lease, _) = acquire(&holder, "key", r#"{"wait":"10s"}"#).await;

    // A new operator waits for `maxTtl` in any case.
    sleep(TTL).await;
    let policies = harness.policies("shop");
    policies
        .delete(POLICY_NAME, &DeleteParams::default())
        .await
        .unwrap();
    harness
        .apply_policy("shop", POLICY_NAME, &spec("new"))
        .await;
    harness
        .wait_for_status("shop", POLICY_NAME, "held back", |status| {
            condition(status, "Propagated") == "False/HeldBack"
        })
        .await;
    touch_holder(&harness, "removed").await;
    let path = SidecarProcess::lock_path("key");
    retry_until_status(&holder, ("POST", &path, ""), 503).await;

    let asked_at = Instant::now();
    let state = call(&holder, "GET", &lease, "").await;
    let expiry = asked_at + Duration::from_millis(state.body["expiresInMs"].as_u64().unwrap());
    holder.restart().await;
    node.mark_running("holder", Some(holder.admin)).await;
    touch_holder(&harness, "restarted").await;

    wait_for("the rival to get the key")
        .within(TIMEOUT)
        .until(async || call(rival, "POST", &path, "").await.status == 200)
        .await;
    let overlap = expiry.saturating_duration_since(Instant::now());
    assert!(overlap.is_zero(), "two holders for {overlap:?}");
}

/// Changes the pod, so that the kubelet refreshes its mount and the operator syncs it.
async fn touch_holder(harness: &OperatorHarness, value: &str) {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {"pawl.dev/policy-sum": value}}}));
    let pods = harness.pods("shop");
    pods.patch("holder", &PatchParams::default(), &patch)
        .await
        .unwrap();
}
