//! Tests that the keys of a policy are never on two servers at the same time (invariant: One
//! backend for each key).

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{DeleteParams, Patch, PatchParams},
};
use pawl_e2e::server::kubernetes::ApiProxy;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    harness::{OperatorHarness, condition, wait_for_operator},
    node::SimulatedNode,
};

/// Returns the spec of a `Correctness` policy on Postgres. No server has to listen on the port,
/// because a sidecar loads the policy anyway.
fn postgres_spec(port: u16, ttl: &str) -> Value {
    json!({
        "purpose": "Correctness", "backend": {"postgres": {"url": format!("postgres://127.0.0.1:{port}/app")}},
        "lease": {"ttl": ttl, "maxTtl": "5s"},
    })
}

#[tokio::test]
async fn a_policy_recreated_on_another_server_waits_until_all_sidecars_drop_the_old_one() {
    let harness = OperatorHarness::new().await;
    let _operator = harness.start_serving_operator().await;
    let mut node = SimulatedNode::new(&harness, "shop").await;

    harness
        .apply_policy("shop", "payments", &postgres_spec(1, "2s"))
        .await;
    node.run_pod("app-1", "payments").await;
    node.run_pod("app-2", "payments").await;
    for pod in &node.pods {
        pod.wait_for_generation("payments", Some(1)).await;
    }

    // An unresponsive sidecar may still have leases under the old policy, so the recreated policy
    // is held back.
    let unresponsive = &node.pods[0];
    unresponsive.sidecar.signal(Signal::STOP);
    let policies = harness.policies("shop");
    let delete_params = DeleteParams::default();
    policies.delete("payments", &delete_params).await.unwrap();
    harness
        .apply_policy("shop", "payments", &postgres_spec(2, "2s"))
        .await;

    let is_held_back = |status: &Value| {
        condition(status, "Propagated") == "False/HeldBack"
            && status.to_string().contains("the move: app-1.")
    };
    harness
        .wait_for_status("shop", "payments", "held back", is_held_back)
        .await;
    node.pods[1].wait_for_generation("payments", None).await;

    // Wait longer than the old `maxTtl`, and longer than the interval at which the operator polls
    // the pods.
    let maps: Api<ConfigMap> = Api::namespaced(harness.client.clone(), "shop");
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(12) {
        let map = maps.get("pawl-policy-payments").await.unwrap();
        let is_delivered = map.data.unwrap().contains_key("payments.yaml");
        assert!(!is_delivered, "delivered after {:?}", start.elapsed());
        sleep(Duration::from_millis(200)).await;
    }

    // Once the sidecar responds again, the new policy is delivered.
    unresponsive.sidecar.signal(Signal::CONT);
    for pod in &node.pods {
        pod.wait_for_generation("payments", Some(1)).await;
    }
    harness
        .wait_for_status("shop", "payments", "propagated", |status| {
            condition(status, "Propagated") == "True/UpToDate"
        })
        .await;
    let map = maps.get("pawl-policy-payments").await.unwrap();
    assert!(map.data.unwrap()["payments.yaml"].contains("127.0.0.1:2/"));

    // A policy that is recreated with the same server does not have to wait.
    policies.delete("payments", &delete_params).await.unwrap();
    harness
        .apply_policy("shop", "payments", &postgres_spec(2, "3s"))
        .await;
    wait_for_operator("the delivery")
        .until(async || {
            let map = maps.get("pawl-policy-payments").await.unwrap();
            map.data.unwrap()["payments.yaml"].contains("ttl: 3s")
        })
        .await;

    the_location_record_is_deleted_after_the_last_lease(&harness).await;
}

/// A leader's requests arrive only after its successor has moved the policy to another server.
#[tokio::test]
async fn late_writes_of_a_former_leader_do_not_bring_the_old_server_back() {
    const CONFIG_MAP: &str = "pawl-policy-payments";
    let harness = OperatorHarness::new().await;
    harness.server.create_namespace("shop").await;
    let maps: Api<ConfigMap> = Api::namespaced(harness.client.clone(), "shop");
    let data = async |name: &str| {
        let map = maps.get_opt(name).await.unwrap();
        json!(map.and_then(|map| map.data)).to_string()
    };

    let proxy = ApiProxy::start(&harness.server).await;
    let first = harness.start_operator_at("pawl-operator-a", &proxy.url());
    harness
        .apply_policy("shop", "payments", &postgres_spec(1, "2s"))
        .await;
    // The port in the policy's URL, 1 or 2, identifies the server.
    wait_for_operator("the delivery")
        .until(async || data(CONFIG_MAP).await.contains(":1/"))
        .await;
    let second = harness.start_operator("pawl-operator-b");

    // The proxy withholds two writes of the first leader: an update of the ConfigMap, and then its
    // creation.
    proxy.withhold_writes("configmaps");
    harness
        .apply_policy("shop", "payments", &postgres_spec(1, "3s"))
        .await;
    wait_for_operator("the withheld update")
        .until(async || !proxy.withheld_writes().is_empty())
        .await;
    let delete_params = DeleteParams::default();
    maps.delete(CONFIG_MAP, &delete_params).await.unwrap();
    let withheld_before = proxy.withheld_writes().len();
    wait_for_operator("the withheld creation")
        .until(async || proxy.withheld_writes().len() > withheld_before)
        .await;

    // The second operator takes over, and the policy moves to another server.
    first.process.signal(Signal::TERM);
    let policies = harness.policies("shop");
    policies.delete("payments", &delete_params).await.unwrap();
    harness
        .apply_policy("shop", "payments", &postgres_spec(2, "2s"))
        .await;
    wait_for_operator("the move")
        .until(async || data(CONFIG_MAP).await.contains(":2/"))
        .await;

    // The withheld writes arrive now, and both conflict.
    let as_operator = harness.operator_client();
    for request in proxy.withheld_writes() {
        let request_line = format!("{} {}", request.method(), request.uri());
        let result = as_operator.request_text(request).await;
        let is_conflict = matches!(&result, Err(kube::Error::Api(status)) if status.code == 409);
        assert!(is_conflict, "{request_line}: {result:?}");
    }
    assert!(data(CONFIG_MAP).await.contains(":2/"));

    // Stop the operator. If it saw the ConfigMap's deletion before the policy's, it would create an
    // empty ConfigMap itself, and the late creation would conflict.
    second.process.kill();

    // Once the ConfigMap is gone, the late creation succeeds, although the second server may still
    // have leases. The operator creates ConfigMaps empty, so this write does not deliver the old
    // policy.
    policies.delete("payments", &delete_params).await.unwrap();
    maps.delete(CONFIG_MAP, &delete_params).await.unwrap();
    let mut accepted = 0;
    for request in proxy.withheld_writes() {
        accepted += u32::from(as_operator.request_text(request).await.is_ok());
    }
    assert_eq!((accepted, data(CONFIG_MAP).await.as_str()), (1, "null"));
}

/// The operator remembers where a policy stores its locks in a second ConfigMap, the location
/// record. It deletes that record once the policy and its pods are gone, and no lease can be left.
async fn the_location_record_is_deleted_after_the_last_lease(harness: &OperatorHarness) {
    let maps: Api<ConfigMap> = Api::namespaced(harness.client.clone(), "shop");
    let record = "pawl-policy-payments.location";
    assert!(maps.get_opt(record).await.unwrap().is_some());

    let delete_params = DeleteParams::default();
    let policies = harness.policies("shop");
    policies.delete("payments", &delete_params).await.unwrap();
    // This API server has no garbage collector, so delete the ConfigMap by hand.
    maps.delete("pawl-policy-payments", &delete_params)
        .await
        .unwrap();

    let pods = harness.pods("shop");
    let finished = Patch::Merge(json!({"status": {"phase": "Succeeded"}}));
    for pod in ["app-1", "app-2"] {
        pods.patch_status(pod, &PatchParams::default(), &finished)
            .await
            .unwrap();
    }

    wait_for_operator("the deletion of the record")
        .until(async || maps.get_opt(record).await.unwrap().is_none())
        .await;
}
