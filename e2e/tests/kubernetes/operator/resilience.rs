//! Tests with a failing API server, and with invalid objects.

use std::time::Duration;

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicyBinding;
use kube::{
    Api,
    api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams},
    core::GroupVersionKind,
};
use pawl_e2e::server::kubernetes::{ApiProxy, InjectedError};
use serde_json::json;
use tokio::time::sleep;

use super::harness::{OperatorHarness, condition, wait_for_operator};

/// The test replaces the custom resource definition with one that validates nothing, so that it can
/// store invalid policies. The definition of another Pawl version might let them through too.
#[tokio::test]
async fn invalid_policies_do_not_block_valid_ones() {
    let harness = OperatorHarness::new().await;
    harness.server.create_namespace("shop").await;
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "lockpolicies.pawl.dev"},
        "spec": {
            "group": "pawl.dev", "scope": "Namespaced",
            "names": {"kind": "LockPolicy", "plural": "lockpolicies", "singular": "lockpolicy"},
            "versions": [{
                "name": "v1alpha1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
            }],
        },
    });
    harness.server.apply(&definition.to_string()).await;
    // The chart's admission policy relies on the real schema.
    Api::<ValidatingAdmissionPolicyBinding>::all(harness.client.clone())
        .delete("pawl-policy-secrets", &DeleteParams::default())
        .await
        .unwrap();

    let kind = GroupVersionKind::gvk("pawl.dev", "v1alpha1", "LockPolicy");
    let raw: Api<DynamicObject> = Api::namespaced_with(
        harness.client.clone(),
        "shop",
        &ApiResource::from_gvk(&kind),
    );
    let apply = async |name: &str, fields: serde_json::Value| {
        let mut object = json!({
            "apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy", "metadata": {"name": name},
        });
        for (field, value) in fields.as_object().unwrap() {
            object[field] = value.clone();
        }
        let params = PatchParams::apply("tests").force();
        let patch = Patch::Apply(object);

        // The server notices the two changes above with a delay.
        wait_for_operator("the patch to be accepted")
            .within(Duration::from_secs(30))
            .until_ok(async || raw.patch(name, &params, &patch).await)
            .await;
    };

    let wait_for_accepted = async |name: &str, expected: &str| {
        let check = async || {
            let status = raw.get(name).await.unwrap().data["status"].clone();
            if condition(&status, "Accepted") == expected {
                Ok(status)
            } else {
                Err(status)
            }
        };
        wait_for_operator(&format!("{name} to become {expected}"))
            .until_ok(check)
            .await
    };

    apply("empty", json!({})).await;
    apply("list", json!({"spec": [1, 2, 3]})).await;
    apply("text", json!({"spec": "nonsense", "status": "nonsense"})).await;
    apply(
        "newer",
        json!({"spec": {"backend": {"memory": {}}, "quorum": 3}}),
    )
    .await;
    apply("good", json!({"spec": {"backend": {"memory": {}}}})).await;

    let _operator = harness.start_serving_operator().await;
    wait_for_accepted("good", "True/Valid").await;
    let status = wait_for_accepted("newer", "False/Invalid").await;
    assert!(status.to_string().contains("spec.quorum"), "{status}");
    for name in ["empty", "list", "text"] {
        wait_for_accepted(name, "False/Invalid").await;
    }

    apply("later", json!({"spec": {"backend": {"memory": {}}}})).await;
    wait_for_accepted("later", "True/Valid").await;
}

/// The operator recovers from each kind of API error and from a restart of the API server, and then
/// processes the changes that it missed.
#[tokio::test]
async fn the_operator_recovers_from_api_server_failures() {
    let harness = OperatorHarness::new().await;
    harness.server.create_namespace("shop").await;

    let proxy = ApiProxy::start(&harness.server).await;
    let operator = harness.start_operator_at("pawl-operator-a", &proxy.url());
    operator.wait_until_ready().await;
    operator.wait_until_leader().await;

    let spec = json!({"backend": {"memory": {}}});
    for (n, status) in [500, 429, 410, 503].into_iter().enumerate() {
        proxy.set_error(Some(InjectedError {
            status,
            retry_after: Some(1),
            is_applied: false,
        }));
        let name = format!("during-{n}");
        harness.apply_policy("shop", &name, &spec).await;
        sleep(Duration::from_secs(2)).await;
        assert!(!operator.process.has_exited(), "{}", operator.process.log());

        proxy.set_error(None);
        harness
            .wait_for_status("shop", &name, "accepted", |status| {
                condition(status, "Accepted") == "True/Valid"
            })
            .await;
    }

    // Restart the API server, which closes all watches.
    harness.server.kill();
    sleep(Duration::from_secs(1)).await;
    harness.server.restart();
    harness.apply_policy("shop", "after", &spec).await;
    harness
        .wait_for_status("shop", "after", "accepted", |status| {
            condition(status, "Accepted") == "True/Valid"
        })
        .await;
    assert!(!operator.process.has_exited(), "{}", operator.process.log());
}
