//! Tests that the keys of a `Correctness` policy are never on two servers at the same time
//! (invariant: One backend for each key).

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{DeleteParams, Patch, PatchParams},
};
use pawl_e2e::server::kubernetes::Front;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    node::Node,
    world::{PATIENCE, World, condition},
};

/// Returns the spec of a `Correctness` policy on Postgres. No server has to listen on the port,
/// because a sidecar loads the policy anyway.
fn postgres(port: u16, ttl: &str) -> Value {
    json!({
        "purpose": "Correctness", "backend": {"postgres": {"url": format!("postgres://127.0.0.1:{port}/app")}},
        "lease": {"ttl": ttl, "maxTtl": "5s"},
    })
}

#[tokio::test]
async fn a_policy_that_is_recreated_with_another_server_waits_until_no_sidecar_has_the_old_one() {
    let world = World::new().await;
    let _operator = world.running().await;
    let mut node = Node::new(&world, "shop").await;

    world.policy("shop", "payments", &postgres(1, "2s")).await;
    node.run("app-1", "payments").await;
    node.run("app-2", "payments").await;
    for pod in &node.pods {
        pod.until_it_serves("payments", Some(1)).await;
    }

    the_api_server_refuses_the_edit(&world).await;

    // An unresponsive sidecar may still have leases under the old policy, so the recreated policy
    // is held back.
    let silent = &node.pods[0];
    silent.sidecar.signal(Signal::STOP);
    let policies = world.policies("shop");
    let now = DeleteParams::default();
    policies.delete("payments", &now).await.unwrap();
    world.policy("shop", "payments", &postgres(2, "2s")).await;

    let is_told = |status: &Value| {
        condition(status, "Propagated") == "False/HeldBack"
            && status.to_string().contains("do not answer: app-1.")
    };
    world
        .until_policy("shop", "payments", "held back", is_told)
        .await;
    node.pods[1].until_it_serves("payments", None).await;

    // Wait longer than the old `maxTtl`, and longer than the interval at which the operator polls
    // the pods.
    let maps: Api<ConfigMap> = Api::namespaced(world.client.clone(), "shop");
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(12) {
        let map = maps.get_opt("pawl-policy-payments").await.unwrap();
        assert!(map.is_none(), "delivered after {:?}", start.elapsed());
        sleep(Duration::from_millis(200)).await;
    }

    // Once the sidecar responds again, the new policy is delivered.
    silent.sidecar.signal(Signal::CONT);
    for pod in &node.pods {
        pod.until_it_serves("payments", Some(1)).await;
    }
    world
        .until_policy("shop", "payments", "propagated", |status| {
            condition(status, "Propagated") == "True/UpToDate"
        })
        .await;
    let map = maps.get("pawl-policy-payments").await.unwrap();
    assert!(map.data.unwrap()["payments.yaml"].contains("127.0.0.1:2/"));

    // A policy that is recreated with the same server does not have to wait.
    policies.delete("payments", &now).await.unwrap();
    world.policy("shop", "payments", &postgres(2, "3s")).await;
    let start = Instant::now();
    loop {
        let map = maps.get("pawl-policy-payments").await.unwrap();
        if map.data.unwrap()["payments.yaml"].contains("ttl: 3s") {
            break;
        }
        assert!(start.elapsed() < PATIENCE, "the policy was never delivered");
        sleep(Duration::from_millis(50)).await;
    }

    what_is_remembered_goes_with_the_last_lease(&world).await;
}

/// A leader's requests arrive only after its successor has moved the policy to another server.
#[tokio::test]
async fn late_writes_of_a_former_leader_do_not_bring_the_old_server_back() {
    const MAP: &str = "pawl-policy-payments";
    let world = World::new().await;
    world.server.namespace("shop").await;
    let maps: Api<ConfigMap> = Api::namespaced(world.client.clone(), "shop");
    let data = async |name: &str| {
        let map = maps.get_opt(name).await.unwrap();
        json!(map.and_then(|map| map.data)).to_string()
    };

    let front = Front::start(&world.server).await;
    let first = world.operator_at("pawl-operator-a", &front.url());
    world.policy("shop", "payments", &postgres(1, "2s")).await;
    until("delivered", async || data(MAP).await.contains(":1/")).await;
    let _second = world.operator("pawl-operator-b");

    // The proxy withholds two writes of the first leader: an update of the ConfigMap, and then its
    // creation.
    front.withhold_writes("configmaps");
    world.policy("shop", "payments", &postgres(1, "3s")).await;
    until("updated", async || !front.withheld().is_empty()).await;
    let now = DeleteParams::default();
    maps.delete(MAP, &now).await.unwrap();
    let sent = front.withheld().len();
    until("created", async || front.withheld().len() > sent).await;

    // The second operator takes over, and the policy moves to another server.
    first.process.signal(Signal::TERM);
    let policies = world.policies("shop");
    policies.delete("payments", &now).await.unwrap();
    world.policy("shop", "payments", &postgres(2, "2s")).await;
    until("moved", async || data(MAP).await.contains(":2/")).await;

    // The withheld writes arrive now, and both conflict.
    for request in front.withheld() {
        let shown = format!("{} {}", request.method(), request.uri());
        let answer = world.client.request_text(request).await;
        let is_conflict = matches!(&answer, Err(kube::Error::Api(status)) if status.code == 409);
        assert!(is_conflict, "{shown}: {answer:?}");
    }
    assert!(data(MAP).await.contains(":2/"));

    // Once the ConfigMap is gone, the late creation succeeds, although the second server may still
    // have leases. It must not deliver the old policy, so the ConfigMap that it creates is empty.
    policies.delete("payments", &now).await.unwrap();
    maps.delete(MAP, &now).await.unwrap();
    let mut accepted = 0;
    for request in front.withheld() {
        accepted += u32::from(world.client.request_text(request).await.is_ok());
    }
    assert_eq!((accepted, data(MAP).await.as_str()), (1, "null"));
}

/// Polls until the condition holds. `description` names the expected state in the panic message.
async fn until(what: &str, is_so: impl AsyncFn() -> bool) {
    let start = Instant::now();
    while !is_so().await {
        assert!(start.elapsed() < PATIENCE, "never {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn the_api_server_refuses_the_edit(world: &World) {
    let moved = json!({"spec": postgres(2, "2s")});
    let policies = world.policies("shop");
    let params = PatchParams::default();
    let moved = Patch::Merge(moved);
    let refused = policies.patch("payments", &params, &moved).await;

    let refused = refused.expect_err("the request is rejected").to_string();
    assert!(
        refused.contains("spec.backend")
            && refused.contains("delete the policy and create it anew"),
        "{refused}"
    );
}

/// The operator keeps a record of a policy's storage location. It deletes the record once the
/// policy is gone and no lease can be left.
async fn what_is_remembered_goes_with_the_last_lease(world: &World) {
    let maps: Api<ConfigMap> = Api::namespaced(world.client.clone(), "shop");
    let record = "pawl-policy-payments.place";
    assert!(maps.get_opt(record).await.unwrap().is_some());

    let now = DeleteParams::default();
    let policies = world.policies("shop");
    policies.delete("payments", &now).await.unwrap();
    // This API server has no garbage collector, so delete the ConfigMap by hand.
    maps.delete("pawl-policy-payments", &now).await.unwrap();

    let start = Instant::now();
    while maps.get_opt(record).await.unwrap().is_some() {
        assert!(start.elapsed() < PATIENCE, "the record was never deleted");
        sleep(Duration::from_millis(100)).await;
    }
}
