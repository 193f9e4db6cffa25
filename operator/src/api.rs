//! Calls to the API server.

use std::time::Duration;

use k8s_openapi::NamespaceResourceScope;
use kube::{
    Api, Client, Resource,
    api::{PatchParams, PostParams},
};
use pawl_crds::names::FIELD_MANAGER;

/// Timeout of each call, except for watches and the reads of the webhook.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a call to the API server failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The API server refused the call, or could not be reached.
    #[error("{0}")]
    Refused(#[from] kube::Error),
    /// No answer arrived in time; the request may have been applied.
    #[error("the API server did not answer within {} s", CALL_TIMEOUT.as_secs())]
    Timeout,
}

impl CallError {
    fn code(&self) -> Option<u16> {
        match self {
            Self::Refused(kube::Error::Api(status)) => Some(status.code),
            Self::Refused(_) | Self::Timeout => None,
        }
    }

    /// Whether the object has changed since it was read.
    pub(crate) fn is_conflict(&self) -> bool {
        self.code() == Some(409)
    }

    /// Whether the object does not exist.
    pub(crate) fn is_missing(&self) -> bool {
        self.code() == Some(404)
    }

    /// A stable word for logs and metrics.
    pub(crate) fn category(&self) -> &'static str {
        match self.code() {
            Some(409) => "conflict",
            Some(404) => "missing",
            Some(403) => "forbidden",
            Some(_) => "refused",
            None if matches!(self, Self::Timeout) => "silent",
            None => "unreachable",
        }
    }
}

/// Makes one call with a timeout of [`CALL_TIMEOUT`]. Cancelling it does not undo a write: the API server may have
/// applied it.
///
/// # Errors
/// [`CallError`].
pub(crate) async fn call<T>(call: impl Future<Output = kube::Result<T>>) -> Result<T, CallError> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(answer) => Ok(answer?),
        Err(_) => Err(CallError::Timeout),
    }
}

/// The objects of one namespace, or of all.
pub(crate) fn scoped<K>(client: &Client, namespace: Option<&str>) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

/// Parameters of a creation or an update that name the operator as the writer.
pub(crate) fn post_params() -> PostParams {
    PostParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PostParams::default()
    }
}

/// The same for a patch of any kind.
pub(crate) fn patch_params() -> PatchParams {
    PatchParams::apply(FIELD_MANAGER)
}
