//! Tests the admission policy that lets only the operator write the ConfigMaps of policies.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{DeleteParams, PostParams},
};
use pawl_e2e::harness::wait_for;
use serde_json::{Value, json};

use super::{
    ChartHarness,
    accounts::{OPERATOR_ACCOUNT, merge_patch, retry_until_rejected},
};

const REJECTION: &str = "only the Pawl operator may write";
const NAME: &str = "pawl-policy-guarded";

/// Tries to create a ConfigMap as the administrator, in a dry run.
async fn try_create(
    harness: &ChartHarness,
    namespace: &str,
    metadata: Value,
) -> Result<(), String> {
    let maps: Api<ConfigMap> = Api::namespaced(harness.server.client(), namespace);
    let map = serde_json::from_value(json!({"metadata": metadata})).unwrap();
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };

    let result = maps.create(&params, &map).await;
    result.map(drop).map_err(|error| error.to_string())
}

pub(super) async fn others_may_only_clean_up_those_of_the_operator(harness: &ChartHarness) {
    for metadata in [
        json!({"name": NAME}),
        json!({"generateName": "pawl-policy-"}),
    ] {
        retry_until_rejected(|| try_create(harness, "shop", metadata.clone()), REJECTION).await;
    }

    let [admin, operator] = [harness.server.client(), harness.client_as(OPERATOR_ACCOUNT)]
        .map(|client| Api::<ConfigMap>::namespaced(client, "shop"));
    let owners = |uid: &str| json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid}]);
    let map = json!({
        "metadata": {
            "name": NAME, "labels": {"app.kubernetes.io/managed-by": "pawl-operator"},
            "ownerReferences": owners("1"), "finalizers": ["foregroundDeletion"],
        },
        "data": {"guarded.yaml": "{}"},
    });
    let map = serde_json::from_value(map).unwrap();
    operator.create(&PostParams::default(), &map).await.unwrap();

    for patch in [
        json!({"data": {"guarded.yaml": "stolen"}, "metadata": {"labels": null}}),
        json!({"data": {"other.yaml": "stolen"}}),
        json!({"data": null}),
        json!({"binaryData": {"other.yaml": "AA=="}}),
        json!({"immutable": true}),
        json!({"metadata": {"labels": null}}),
        json!({"metadata": {"annotations": {"a": "b"}}}),
        json!({"metadata": {"finalizers": ["x.example/y"]}}),
        json!({"metadata": {"ownerReferences": owners("2")}}),
    ] {
        let rejection = merge_patch(&admin, NAME, patch.clone()).await;
        let rejection = rejection.expect_err(&patch.to_string());
        assert!(rejection.contains(REJECTION), "{patch}: {rejection}");
    }

    // The garbage collector makes these changes.
    for field in ["ownerReferences", "finalizers"] {
        let patch = json!({"metadata": {field: null}});
        merge_patch(&admin, NAME, patch).await.unwrap();
    }
    admin.delete(NAME, &DeleteParams::default()).await.unwrap();

    // The other namespaces may belong to the operator of another release.
    harness.helm("upgrade", "pawl", &["--set", "watchNamespaces={shop}"]);
    let create_in = |namespace| try_create(harness, namespace, json!({"name": NAME}));
    wait_for("another namespace to be left alone")
        .until(async || create_in("bank").await.is_ok())
        .await;
    assert!(create_in("shop").await.is_err());
    harness.helm("upgrade", "pawl", &["--reset-values"]);
}
