//! Tests that the API server accepts every rendered object.

use std::collections::BTreeSet;

use kube::{
    Api, Client, ResourceExt as _,
    api::{DynamicObject, Patch, PatchParams, ValidationDirective},
    discovery::{Discovery, Scope},
};
use pawl_e2e::chart::{ALL_CHARTS, chart_dir, helm::parse_documents, read_file, repo_root};
use serde_json::Value;

use super::ChartHarness;

/// Covers the built-in kinds and `LockPolicy`. Objects of cert-manager and the Prometheus operator
/// are skipped, because their definitions are not installed.
#[tokio::test]
async fn the_api_server_accepts_every_object_of_every_set_of_values() {
    let harness = ChartHarness::start().await;
    harness.server.install_crds().await;
    for namespace in ["team-a", "team-b"] {
        harness.server.create_namespace(namespace).await;
    }
    let client = harness.server.client();
    let discovery = Discovery::new(client.clone())
        .run()
        .await
        .expect("discovery succeeds");

    let mut accepted = BTreeSet::new();
    for chart in ALL_CHARTS {
        for entry in std::fs::read_dir(chart_dir(chart).join("testdata"))
            .expect("the testdata directory exists")
        {
            let path = entry.expect("the directory is readable").path();
            if !path.to_string_lossy().ends_with(".values.yaml") {
                continue;
            }

            let values = path.display().to_string();
            for object in harness.helm.objects(chart, &["--values", &values]) {
                let kind = object["kind"]
                    .as_str()
                    .expect("an object has a kind")
                    .to_owned();
                if ["cert-manager.io/v1", "monitoring.coreos.com/v1"]
                    .iter()
                    .any(|foreign| object["apiVersion"] == *foreign)
                {
                    continue;
                }

                let name = object["metadata"]["name"].clone();
                dry_run(&client, &discovery, object)
                    .await
                    .unwrap_or_else(|error| panic!("{values}: {kind} {name}: {error}"));
                accepted.insert(kind);
            }
        }
    }

    let expected = [
        "ClusterRole",
        "ClusterRoleBinding",
        "Deployment",
        "Job",
        "Lease",
        "LockPolicy",
        "MutatingWebhookConfiguration",
        "NetworkPolicy",
        "Pod",
        "PodDisruptionBudget",
        "Role",
        "RoleBinding",
        "Secret",
        "Service",
        "ServiceAccount",
        "StatefulSet",
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionPolicyBinding",
    ];
    let missing: Vec<_> = expected
        .iter()
        .filter(|kind| !accepted.contains(**kind))
        .collect();
    assert!(missing.is_empty(), "no set of values renders {missing:?}");
}

/// Applies the examples in `docs/examples` as a reader would.
#[tokio::test]
async fn the_api_server_accepts_every_example() {
    let harness = ChartHarness::start().await;
    harness.server.install_crds().await;
    let client = harness.server.client();
    let discovery = Discovery::new(client.clone())
        .run()
        .await
        .expect("discovery succeeds");

    let examples = repo_root().join("docs/examples");
    let mut accepted = 0;
    for entry in std::fs::read_dir(examples).expect("docs/examples exists") {
        let path = entry.expect("the directory is readable").path();
        for mut object in parse_documents(&read_file(&path)) {
            object["metadata"]["namespace"] = "shop".into();
            dry_run(&client, &discovery, object)
                .await
                .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            accepted += 1;
        }
    }

    assert!(accepted >= 6, "only {accepted} examples");
}

/// Applies an object as a dry run with strict field validation.
async fn dry_run(client: &Client, discovery: &Discovery, object: Value) -> kube::Result<()> {
    let object: DynamicObject = serde_json::from_value(object).expect("a valid object");
    let types = object.types.clone().expect("an object has a kind");
    let kind = kube::core::GroupVersionKind::try_from(types).expect("a valid apiVersion");
    let (resource, capabilities) = discovery
        .resolve_gvk(&kind)
        .unwrap_or_else(|| panic!("{kind:?} is not served"));

    let api: Api<DynamicObject> = match capabilities.scope {
        Scope::Cluster => Api::all_with(client.clone(), &resource),
        Scope::Namespaced => {
            let namespace = object.namespace().expect("the object has a namespace");
            Api::namespaced_with(client.clone(), &namespace, &resource)
        }
    };

    let mut params = PatchParams::apply("pawl-e2e").dry_run().force();
    params.field_validation = Some(ValidationDirective::Strict);
    api.patch(&object.name_any(), &params, &Patch::Apply(&object))
        .await?;
    Ok(())
}
