//! Tests what SIGTERM does to the leases of a sidecar that has the settings of a pod (invariant:
//! Reported expiries are binding).

use std::{ffi::OsString, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use pawl_e2e::{
    chart::{read_file, repo_root},
    harness::wait_for,
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call, redis_spec, retry_until_status, start_redis},
    },
};
use rustix::process::Signal;
use serde_json::json;

use super::{harness::OperatorHarness, node::SimulatedNode};

#[tokio::test]
async fn an_injected_sidecar_keeps_a_plain_lease_after_sigterm() {
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    let node = SimulatedNode::new(&harness, "shop").await;
    let spec = json!({"backend": {"memory": {}}});
    harness.apply_policy("shop", POLICY_NAME, &spec).await;

    check_termination(node.create_pod("app", POLICY_NAME, None).await).await;
}

#[tokio::test]
async fn the_sidecar_on_the_host_network_keeps_a_plain_lease_after_sigterm() {
    let manifest = read_file(&repo_root().join("docs/host-network.yaml"));
    check_termination(serde_saphyr::from_str(&manifest).unwrap()).await;
}

/// Returns the variables of the pod's sidecar that control its shutdown.
fn shutdown_settings(pod: Pod) -> Vec<(&'static str, OsString)> {
    let sidecar = pod.spec.unwrap().init_containers.unwrap().remove(0);
    let variables = sidecar.env.unwrap();
    let find = |name| {
        let variable = variables.iter().find(|variable| variable.name == name)?;
        Some((name, variable.value.clone()?.into()))
    };

    find("PAWL_DRAIN_TIMEOUT").into_iter().collect()
}

async fn check_termination(pod: Pod) {
    let redis = start_redis(&[]);
    let spec = redis_spec(&redis.url());
    let holder = SidecarProcess::start_with_env(&shutdown_settings(pod), "holder", &spec).await;
    let rival = SidecarProcess::start(&spec).await;
    let [plain, released] = ["plain", "released"].map(SidecarProcess::lock_path);
    let long_lease = r#"{"ttl":"1m","wait":"0s"}"#;

    // Each request closes its connection, so nothing tells the sidecar that the owner still works.
    retry_until_status(&holder, ("POST", &plain, long_lease), 200).await;
    let (lease, _) = acquire(&holder, "released", long_lease).await;

    // An application that gets the signal at the same time can still release.
    holder.signal(Signal::TERM);
    retry_until_status(&holder, ("POST", &plain, long_lease), 503).await;
    assert_eq!(call(&holder, "DELETE", &lease, "").await.status, 204);

    // The sidecar does not wait for the other lease to expire, which would delay a Job.
    wait_for("the sidecar to exit")
        .within(Duration::from_secs(20))
        .until(async || holder.has_exited())
        .await;
    retry_until_status(&rival, ("POST", &released, long_lease), 200).await;
    assert_eq!(call(&rival, "POST", &plain, long_lease).await.status, 423);
}
