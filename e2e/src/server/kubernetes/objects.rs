//! Creates objects on the API server.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{
    Api, Client, ResourceExt,
    api::{DynamicObject, Patch, PatchParams},
    core::GroupVersionKind,
    discovery::{Scope, pinned_kind},
    runtime::wait::{await_condition, conditions::is_crd_established},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::KubernetesServer;
use crate::chart::helm::parse_documents;

/// How long a new custom resource definition may take to be served.
const CRD_TIMEOUT: Duration = Duration::from_secs(30);

impl KubernetesServer {
    /// Applies YAML documents like `kubectl apply --server-side --force-conflicts`, and waits until
    /// their custom resource definitions are served.
    ///
    /// # Panics
    /// If a document is not a Kubernetes object, or the server rejects it.
    pub async fn apply(&self, documents: &str) {
        apply(&self.client(), documents).await;
    }

    /// Creates a namespace if it is missing.
    ///
    /// # Panics
    /// If the server rejects the request.
    pub async fn create_namespace(&self, name: &str) {
        let namespace = json!({
            "apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name},
        });
        self.apply_values(&[namespace]).await;
    }

    /// Installs Pawl's custom resource definitions.
    ///
    /// # Panics
    /// If the server rejects the request.
    pub async fn install_crds(&self) {
        self.apply(include_str!("../../../../crds/lockpolicies.pawl.dev.yaml"))
            .await;
    }

    pub(super) async fn apply_values(&self, objects: &[Value]) {
        apply_values(&self.client(), objects).await;
    }
}

/// Applies YAML documents through a client, like `kubectl apply --server-side --force-conflicts`,
/// and waits until their custom resource definitions are served.
///
/// # Panics
/// If a document is not a Kubernetes object, or the server rejects it.
pub async fn apply(client: &Client, documents: &str) {
    apply_values(client, &parse_documents(documents)).await;
}

/// Like [`apply`], for objects that are already parsed.
///
/// # Panics
/// If a value is not a Kubernetes object, or the server rejects it.
pub async fn apply_values(client: &Client, objects: &[Value]) {
    for object in objects {
        let object = serde_json::from_value(object.clone()).expect("a valid object");
        apply_one(client, &object).await;
    }
}

async fn apply_one(client: &Client, object: &DynamicObject) {
    let types = object.types.clone().expect("an object has a kind");
    let kind = GroupVersionKind::try_from(types).expect("a valid apiVersion");
    let name = object.name_any();

    let start = Instant::now();
    // A definition may be established shortly before discovery lists its kind.
    let (resource, capabilities) = loop {
        match pinned_kind(client, &kind).await {
            Ok(found) => break found,
            Err(error) if start.elapsed() > CRD_TIMEOUT => {
                panic!("{} is not served: {error}", kind.kind)
            }
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    };
    let api: Api<DynamicObject> = match capabilities.scope {
        Scope::Cluster => Api::all_with(client.clone(), &resource),
        Scope::Namespaced => {
            let namespace = object.namespace().unwrap_or_else(|| "default".to_owned());
            Api::namespaced_with(client.clone(), &namespace, &resource)
        }
    };

    let params = PatchParams::apply("pawl-e2e").force();
    api.patch(&name, &params, &Patch::Apply(object))
        .await
        .unwrap_or_else(|error| panic!("{} {name} was rejected: {error}", kind.kind));

    if kind.kind == "CustomResourceDefinition" {
        let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
        let established = await_condition(definitions, &name, is_crd_established());
        tokio::time::timeout(CRD_TIMEOUT, established)
            .await
            .expect("the definition is established in time")
            .expect("the definition can be watched");
    }
}
