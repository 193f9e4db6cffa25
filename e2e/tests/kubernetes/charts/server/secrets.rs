//! Tests the admission policy that keeps the editors of LockPolicies from sending other people's
//! Secrets to a server of their choice.

use kube::{
    Api,
    api::{ApiResource, DynamicObject, GroupVersionKind, PostParams},
};
use pawl_e2e::chart::{read_file, repo_root};
use serde_json::{Value, json};

use super::{
    ChartHarness,
    accounts::{merge_patch, retry_until_rejected},
};

const REJECTION: &str = "you need permission to get the Secret";

/// Lets the user `editor` write policies, and read only the Secret `own`.
async fn bind_editor(harness: &ChartHarness) {
    let metadata = json!({"name": "editor", "namespace": "shop"});
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": metadata,
        "rules": [
            {"apiGroups": ["pawl.dev"], "resources": ["lockpolicies"], "verbs": ["*"]},
            {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["own"], "verbs": ["get"]},
        ],
    });
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "editor"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "editor"}],
    });

    for document in [role, binding] {
        harness.server.apply(&document.to_string()).await;
    }
}

/// Returns a backend that uses every kind of reference to a Secret, each with the name `own`.
fn backend_with_all_references() -> Value {
    let own = json!({"name": "own"});
    json!({"redis": {
        "sentinel": {"masterName": "main", "nodes": ["a:26379"], "credentialsSecretRef": own},
        "credentialsSecretRef": own,
        "tls": {"caSecretRef": own, "clientCertSecretRef": own},
    }})
}

/// Returns the JSON pointers of all references to Secrets in a schema.
fn reference_pointers(schema: &Value) -> Vec<String> {
    let mut pointers = Vec::new();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        if name.contains("Secret") {
            pointers.push(format!("/{name}"));
        }
        let nested = reference_pointers(field.get("items").unwrap_or(field));
        pointers.extend(nested.iter().map(|pointer| format!("/{name}{pointer}")));
    }
    pointers
}

pub(super) async fn editors_may_name_only_secrets_that_they_can_read(harness: &ChartHarness) {
    bind_editor(harness).await;
    let kind = GroupVersionKind::gvk("pawl.dev", "v1alpha1", "LockPolicy");
    let resource = ApiResource::from_gvk_with_plural(&kind, "lockpolicies");
    let [admin, editor] = [harness.server.client(), harness.client_as("editor")]
        .map(|client| Api::<DynamicObject>::namespaced_with(client, "shop", &resource));

    let create = async |api: &Api<DynamicObject>, backend: &Value, dry_run: bool| {
        let spec = json!({"spec": {"backend": backend}});
        let policy = DynamicObject::new("secrets", &resource).data(spec);
        let params = PostParams {
            dry_run,
            ..PostParams::default()
        };
        let result = api.create(&params, &policy).await;
        result.map(drop).map_err(|error| error.to_string())
    };

    // The references come from the schema, so that a new one fails this test until it is checked.
    let schema = read_file(&repo_root().join("crds/src/structure/schema.json"));
    let schema: Value = serde_json::from_str(&schema).unwrap();
    let servers = &schema["properties"]["spec"]["properties"]["backend"]["properties"];
    let servers = servers.as_object().unwrap().values();
    for pointer in servers.flat_map(reference_pointers) {
        let mut backend = backend_with_all_references();
        let reference = backend["redis"].pointer_mut(&pointer);
        reference.unwrap_or_else(|| panic!("{pointer} is new"))["name"] = "foreign".into();
        retry_until_rejected(|| create(&editor, &backend, true), REJECTION).await;
    }
    for backend in [backend_with_all_references(), json!({"memory": {}})] {
        create(&editor, &backend, true).await.unwrap();
    }

    // The editor may tune somebody else's policy, but not point its Secret at another server.
    let postgres = json!({"url": "postgres://db/app", "credentialsSecretRef": {"name": "foreign"}});
    create(&admin, &json!({"postgres": postgres}), false)
        .await
        .unwrap();
    merge_patch(
        &editor,
        "secrets",
        json!({"spec": {"lease": {"ttl": "20s"}}}),
    )
    .await
    .unwrap();

    let moved = json!({"spec": {"backend": {"postgres": {"url": "postgres://thief/app"}}}});
    let rejection = merge_patch(&editor, "secrets", moved).await.unwrap_err();
    assert!(rejection.contains(REJECTION), "{rejection}");
}
