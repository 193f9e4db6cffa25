//! Tests of the API server that the other tests use.

use k8s_openapi::api::{coordination::v1::Lease, core::v1::Pod};
use kube::{
    Api,
    api::{ListParams, PostParams},
};
use pawl_e2e::server::kubernetes::{AccountPermissions, KubernetesServer};
use serde_json::json;

/// Accounts have exactly the permissions that their rules give them, stored objects survive a
/// crash, and Pawl's CRDs are served.
#[tokio::test]
async fn the_test_server_enforces_permissions_and_persists_objects() {
    let server = KubernetesServer::start();
    server.install_crds().await;
    let permissions =
        AccountPermissions::default().allow("coordination.k8s.io", &["leases"], &["list"]);
    let account = server.create_account("team-a", "app", &permissions).await;
    let client = server.client_for(&account);

    let leases: Api<Lease> = Api::namespaced(client.clone(), "team-a");
    assert_eq!(
        leases
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .len(),
        0
    );

    let refused = leases
        .create(&PostParams::default(), &Lease::default())
        .await;
    assert!(matches!(refused, Err(kube::Error::Api(status)) if status.code == 403));
    let pods_in_other_namespace: Api<Pod> = Api::namespaced(client, "default");
    assert!(
        pods_in_other_namespace
            .list(&ListParams::default())
            .await
            .is_err()
    );

    let policy = |name: &str, backend: serde_json::Value| {
        let spec = json!({"purpose": "Efficiency", "backend": backend});
        json!({"apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy",
            "metadata": {"name": name, "namespace": "team-a"}, "spec": spec})
        .to_string()
    };
    server
        .apply(&policy("good", json!({"kubernetes": {}})))
        .await;

    server.crash_and_restart();
    let policies: Api<pawl_crds::LockPolicy> = Api::namespaced(server.client(), "team-a");
    let names: Vec<_> = policies
        .list(&ListParams::default())
        .await
        .unwrap()
        .iter()
        .map(kube::ResourceExt::name_any)
        .collect();
    assert_eq!(names, ["good"]);
}
