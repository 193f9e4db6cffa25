//! Tests that the API server accepts each policy change in `crds/testdata/changes.yaml`, so that a
//! move is one `kubectl apply`.

use std::{collections::BTreeMap, path::PathBuf};

use kube::{
    Api,
    api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams, ValidationDirective},
    core::GroupVersionKind,
};
use pawl_e2e::chart::{read_file, repo_root};
use serde::Deserialize;
use serde_json::{Value, json};

use super::ChartHarness;

/// One case of `changes.yaml`.
#[derive(Deserialize)]
struct PolicyChangeCase {
    name: String,
    /// The name of the policy in `policies/` that the case starts from.
    base: String,
    /// The fields to set before the policy is created.
    from: BTreeMap<String, Value>,
    /// The fields that the edit sets.
    to: BTreeMap<String, Value>,
}

fn testdata(name: &str) -> PathBuf {
    repo_root().join("crds/testdata").join(name)
}

/// Sets the fields at the given dotted paths. A null value removes the field.
fn set_fields(document: &mut Value, fields: &BTreeMap<String, Value>) {
    for (path, value) in fields {
        let (parents, last) = path.rsplit_once('.').unwrap_or(("", path));
        let mut node = &mut *document;
        for name in parents.split('.').filter(|name| !name.is_empty()) {
            if node.get(name).is_none() {
                node[name] = json!({});
            }
            node = &mut node[name];
        }

        if value.is_null() {
            node.as_object_mut().expect("an object").remove(last);
        } else {
            node[last] = value.clone();
        }
    }
}

#[tokio::test]
async fn an_edit_may_move_the_keys_whatever_the_purpose() {
    let harness = ChartHarness::start().await;
    harness.server.install_crds().await;
    let kind = GroupVersionKind::gvk("pawl.dev", "v1alpha1", "LockPolicy");
    let kind = ApiResource::from_gvk(&kind);
    let api: Api<DynamicObject> = Api::namespaced_with(harness.server.client(), "shop", &kind);

    let cases: Vec<PolicyChangeCase> =
        serde_saphyr::from_str(&read_file(&testdata("changes.yaml"))).expect("a list of cases");
    assert!(cases.len() > 20, "{}", cases.len());

    for (number, case) in cases.iter().enumerate() {
        let base = read_file(&testdata(&format!("policies/{}.yaml", case.base)));
        let mut document: Value = serde_saphyr::from_str(&base).expect("valid YAML");
        let name = format!("case-{number}");
        document["metadata"] = json!({"name": name, "namespace": "shop"});
        set_fields(&mut document, &case.from);

        let object = |document: &Value| -> DynamicObject {
            serde_json::from_value(document.clone()).expect("a valid object")
        };
        api.create(&PostParams::default(), &object(&document))
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", case.name));

        // Send the edit as a merge patch, in a dry run.
        set_fields(&mut document, &case.to);
        let mut patch = json!({"apiVersion": document["apiVersion"], "kind": document["kind"], "spec": document["spec"]});
        set_nulls(&mut patch, &case.to);
        let mut params = PatchParams::default().dry_run();
        params.field_validation = Some(ValidationDirective::Strict);
        api.patch(&name, &params, &Patch::Merge(patch))
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", case.name));
    }
}

/// Writes an explicit null for each removed field, which is how a merge patch removes one.
fn set_nulls(patch: &mut Value, fields: &BTreeMap<String, Value>) {
    for (path, _) in fields.iter().filter(|(_, value)| value.is_null()) {
        let mut names = path.split('.').peekable();
        let mut node = &mut *patch;
        while let Some(name) = names.next() {
            if names.peek().is_none() {
                node[name] = Value::Null;
            } else {
                node = &mut node[name];
            }
        }
    }
}
