//! All writes for policies.
//!
//! # Writes that arrive late
//! A former leader may have been paused, its request may have been delayed, or a watch may lag. Such a write must not
//! bring an old server back (law 12), so:
//! - Each update and deletion has the `resourceVersion` that was read, and conflicts if the object has changed since.
//! - A creation has no such condition. So a missing ConfigMap is created empty, and then updated.
//! - The version of a ConfigMap does not show that its policy was replaced. So the policy is read after that version is
//!   known and before the write. If it is replaced after that, its successor is delivered through the same ConfigMap,
//!   and one of the two writes conflicts.

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{
    Api, Client, Resource as _, ResourceExt as _,
    api::{DeleteParams, Patch, Preconditions},
    runtime::events::{Event, Recorder, Reporter},
};
use pawl_crds::{
    LockPolicyStatus,
    names::{API_VERSION, FIELD_MANAGER, KIND},
};
use serde_json::json;

use super::{ObservedPolicy, pod};
use crate::api::{CallError, call, patch_params, post_params};

/// Writes to the API server.
pub(super) struct Writer {
    client: Client,
    recorder: Recorder,
}

/// The policy that a write is based on.
#[derive(Clone, Copy)]
pub(super) struct Basis<'a> {
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    /// The policy in the cache; none if it was deleted.
    pub(super) cached: Option<&'a ObservedPolicy>,
}

/// Why a write failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("the policy has changed since it was read")]
    Outdated,
    #[error("{action} failed: {source}")]
    Call {
        action: &'static str,
        source: CallError,
    },
}

impl ApplyError {
    /// A stable word for logs and metrics.
    pub(super) fn category(&self) -> &'static str {
        match self {
            Self::Outdated => "conflict",
            Self::Call { source, .. } => source.category(),
        }
    }

    /// Whether an object was changed or deleted meanwhile. The watch delivers the newer version, which starts the next
    /// reconcile.
    pub(super) fn is_stale(&self) -> bool {
        match self {
            Self::Outdated => true,
            Self::Call { source, .. } => source.is_conflict() || source.is_missing(),
        }
    }
}

impl Writer {
    /// `instance` is the name of this replica, which events show.
    pub(super) fn new(client: Client, instance: &str) -> Self {
        let reporter = Reporter {
            controller: FIELD_MANAGER.to_owned(),
            instance: Some(instance.to_owned()),
        };
        let recorder = Recorder::new(client.clone(), reporter);
        Self { client, recorder }
    }

    /// Reads a ConfigMap from the API server.
    pub(super) async fn read(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<ConfigMap>, ApplyError> {
        let api = Api::namespaced(self.client.clone(), namespace);
        attempt("reading the ConfigMap", api.get_opt(name)).await
    }

    /// Turns the ConfigMap `stored` into `wanted`, and keeps the labels and annotations of others.
    pub(super) async fn put(
        &self,
        basis: Basis<'_>,
        stored: Option<&ConfigMap>,
        wanted: &ConfigMap,
    ) -> Result<(), ApplyError> {
        let api = Api::namespaced(self.client.clone(), basis.namespace);
        let (mut empty, params) = (wanted.clone(), post_params());
        let data = empty.data.take();
        let mut map = match stored {
            Some(stored) => stored.clone(),
            None => attempt("creating the ConfigMap", api.create(&params, &empty)).await?,
        };
        self.confirm(basis).await?;
        map.data = data;
        map.labels_mut().append(empty.labels_mut());
        map.metadata.owner_references = empty.metadata.owner_references;
        let name = map.name_any();
        attempt("updating the ConfigMap", api.replace(&name, &params, &map)).await?;
        Ok(())
    }

    /// Deletes the ConfigMap `stored`.
    pub(super) async fn remove(
        &self,
        basis: Basis<'_>,
        stored: &ConfigMap,
    ) -> Result<(), ApplyError> {
        self.confirm(basis).await?;
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), basis.namespace);
        let params = DeleteParams::default().preconditions(Preconditions {
            resource_version: stored.resource_version(),
            uid: stored.uid(),
        });
        let name = stored.name_any();
        attempt("deleting the ConfigMap", api.delete(&name, &params)).await?;
        Ok(())
    }

    /// Checks that the API server has the policy that the cache has.
    async fn confirm(&self, basis: Basis<'_>) -> Result<(), ApplyError> {
        let api = Api::namespaced(self.client.clone(), basis.namespace);
        let stored = attempt("reading the policy", api.get_opt(basis.name)).await?;
        let version = |policy: &ObservedPolicy| (policy.uid(), policy.generation());
        let is_same = stored.as_ref().map(version) == basis.cached.map(version);
        is_same.then_some(()).ok_or(ApplyError::Outdated)
    }

    /// Writes the status of a policy.
    pub(super) async fn status(
        &self,
        policy: &ObservedPolicy,
        status: &LockPolicyStatus,
    ) -> Result<(), ApplyError> {
        let api: Api<ObservedPolicy> = Api::namespaced(self.client.clone(), policy.namespace());
        let patch = Patch::Apply(json!({
            "apiVersion": API_VERSION,
            "kind": KIND,
            "metadata": {"resourceVersion": policy.metadata.resource_version},
            "status": status,
        }));
        let params = patch_params().force();
        let written = api.patch_status(policy.name(), &params, &patch);
        attempt("writing the status", written).await?;
        Ok(())
    }

    /// Sets an annotation of a pod, unless it has that value. The kubelet then refreshes the mounts of the pod at once.
    /// Failures are only logged, because the next sync of the pod tries again.
    pub(super) async fn annotate(&self, pod: &Pod, annotation: &str, value: &str) {
        if pod::annotation(pod, annotation) == Some(value) {
            return;
        }
        let (namespace, name) = pod::name(pod);
        let api: Api<Pod> = Api::namespaced(self.client.clone(), namespace);
        let patch = Patch::Merge(json!({"metadata": {
            "resourceVersion": pod.metadata.resource_version,
            "annotations": {annotation: value},
        }}));
        let params = patch_params();
        if let Err(error) = attempt("patching the pod", api.patch(name, &params, &patch)).await
            && !error.is_stale()
        {
            tracing::warn!(namespace, pod = name, annotation, %error, "a pod was not annotated");
        }
    }

    /// Publishes events. Failures are only logged.
    pub(super) async fn events(&self, policy: &ObservedPolicy, events: Vec<Event>) {
        let about = policy.object_ref(&());
        for event in events {
            if let Err(error) = call(self.recorder.publish(&event, &about)).await {
                tracing::warn!(%error, reason = event.reason, policy = policy.name(), "an event was not published");
            }
        }
    }
}

async fn attempt<T>(
    action: &'static str,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, ApplyError> {
    let answer = call(request).await;
    answer.map_err(|source| ApplyError::Call { action, source })
}
