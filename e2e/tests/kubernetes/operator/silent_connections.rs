//! Tests that the operator tells a dead connection to the API server from a quiet one.

use std::time::Duration;

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use kube::Api;
use pawl_e2e::{
    harness::wait_for,
    server::{
        kubernetes::ApiProxy,
        proxy::{ProxyFault, TcpProxy},
    },
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::harness::{OperatorHarness, OperatorProcess, condition};

const CONFIGURATION: &str = "00-pawl-inject";
/// A dead watch is noticed within 35 s. If the next one gets a dead connection from the pool, that
/// takes another 65 s.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(110);

/// Starts an operator that connects to `url`, and waits until it has accepted a policy.
async fn start_leader(harness: &OperatorHarness, url: &str) -> OperatorProcess {
    harness.server.create_namespace("shop").await;
    let operator = harness.start_operator_at("pawl-operator-a", url);
    operator.wait_until_ready().await;
    deliver_policy(harness, "first").await;
    operator
}

/// Creates a policy, and waits until the operator has accepted it.
async fn deliver_policy(harness: &OperatorHarness, name: &str) {
    let spec = json!({"backend": {"memory": {}}});
    harness.apply_policy("shop", name, &spec).await;

    wait_for("the policy to be accepted")
        .within(MAX_RECOVERY_TIME)
        .every(Duration::from_millis(200))
        .until(async || {
            let policy = harness.policies("shop").get(name).await.unwrap();
            condition(&json!(policy.status), "Accepted") == "True/Valid"
        })
        .await;
}

/// Removes the webhook's CA bundle, and waits until the operator has restored it.
async fn reset_ca_bundle(harness: &OperatorHarness) {
    harness
        .patch_webhook(json!({"clientConfig": {"caBundle": null}}))
        .await;

    let hooks: Api<MutatingWebhookConfiguration> = Api::all(harness.client.clone());
    wait_for("the CA bundle to be restored")
        .within(MAX_RECOVERY_TIME)
        .every(Duration::from_millis(200))
        .until(async || {
            let webhooks = hooks.get(CONFIGURATION).await.unwrap().webhooks.unwrap();
            webhooks[0].client_config.ca_bundle.is_some()
        })
        .await;
}

#[tokio::test]
#[ignore = "waits for more than two minutes"]
async fn connections_that_die_silently_are_replaced() {
    let harness = OperatorHarness::new().await;
    let proxy = TcpProxy::start(harness.server.port()).await;
    let _operator = start_leader(&harness, &format!("https://127.0.0.1:{}", proxy.port())).await;

    // Let the pool close its idle connections. If many were dead, the operator would lose its
    // leadership, and start new watches for that reason.
    sleep(Duration::from_secs(100)).await;
    proxy.set_fault(ProxyFault::StallExisting);

    let start = Instant::now();
    tokio::join!(
        deliver_policy(&harness, "second"),
        reset_ca_bundle(&harness)
    );
    println!("recovered after {:?}", start.elapsed());
}

#[tokio::test]
#[ignore = "waits for the client's read timeout"]
async fn a_list_that_gets_no_response_is_repeated() {
    let harness = OperatorHarness::new().await;
    // The first proxy completes TLS handshakes while the API server is paused.
    let api_proxy = ApiProxy::start(&harness.server).await;
    let proxy = TcpProxy::start(api_proxy.port()).await;

    harness.server.pause();
    let url = format!("https://127.0.0.1:{}", proxy.port());
    let operator = harness.start_operator_at("pawl-operator-a", &url);
    wait_for("the first call of the leader election to time out")
        .until(async || operator.process.log().contains("did not respond"))
        .await;
    proxy.set_fault(ProxyFault::StallExisting);
    harness.server.resume();

    wait_for("the operator to be ready")
        .within(MAX_RECOVERY_TIME)
        .every(Duration::from_millis(200))
        .until(async || {
            let (status, _) = operator.admin_get("/readyz").await.unwrap();
            status.is_success()
        })
        .await;
}

#[tokio::test]
#[ignore = "waits for three minutes"]
async fn three_quiet_minutes_cause_no_list_warning_or_concern() {
    let harness = OperatorHarness::new().await;
    let proxy = ApiProxy::start(&harness.server).await;
    let operator = start_leader(&harness, &proxy.url()).await;
    proxy.take_read_paths();
    let earlier_log = operator.process.log();

    let start = Instant::now();
    while start.elapsed() < Duration::from_mins(3) {
        let (_, body) = operator.admin_get("/readyz").await.unwrap();
        let readiness: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(readiness["concerns"], json!([]));
        sleep(Duration::from_millis(500)).await;
    }

    let lease = "/apis/coordination.k8s.io/v1/namespaces/pawl-system/leases/pawl-operator";
    assert_eq!(Vec::from_iter(proxy.take_read_paths()), [lease]);
    let log = &operator.process.log()[earlier_log.len()..];
    assert!(!log.contains("WARN"), "{log}");
}
