//! Converts API server responses and connection failures to [`BackendError`]s.

use std::error::Error as StdError;

use http::StatusCode;
use kube::{client::AuthError, core::Status};
use pawl_kit::secrets::describe_kube_error;
use pawl_kit::tls::tls_explanation;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory, status_reasons},
};

use crate::connection::pool;

/// The maximum number of characters of the server's message that an error includes.
const MAX_MESSAGE_CHARS: usize = 300;

/// What to do if the service account lacks a permission on Leases.
pub(super) const ROLE_BINDING_REMEDY: &str = "bind it to the pawl-kubernetes-locks ClusterRole \
                                              with a RoleBinding in that namespace (see \
                                              docs/backends/kubernetes.md)";

/// What a server responds to a plain HTTP request on a TLS port: first Go servers such as the API
/// server, then nginx.
const TLS_EXPECTED_MESSAGES: [&str; 2] = [
    "HTTP request to an HTTPS server",
    "plain HTTP request was sent to HTTPS port",
];

/// The kind of a request to the API server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ApiOperation {
    Get,
    List,
    Watch,
    Create,
    Update,
    Delete,
    /// Creates a `SelfSubjectAccessReview`. All other operations are on Leases.
    Review,
}

impl ApiOperation {
    /// Returns the RBAC verb that a Role must allow for this operation.
    pub(super) const fn verb(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create | Self::Review => "create",
            Self::Update => "update",
            Self::Delete => "delete",
        }
    }

    const fn resource(self) -> &'static str {
        match self {
            Self::Review => "selfsubjectaccessreviews.authorization.k8s.io",
            _ => "leases.coordination.k8s.io",
        }
    }

    /// Returns whether the request may have taken effect if it got no response, or a server error.
    pub(super) const fn failure_outcome(self) -> CallOutcome {
        match self {
            Self::Create | Self::Update | Self::Delete => CallOutcome::Unknown,
            Self::Get | Self::List | Self::Watch | Self::Review => CallOutcome::NotApplied,
        }
    }
}

/// Converts a response that is neither a success nor a conflict.
pub(super) fn from_response(
    status: StatusCode,
    body: &[u8],
    operation: ApiOperation,
    namespace: &str,
) -> BackendError {
    let detail = server_message(body);
    if status == StatusCode::BAD_REQUEST
        && TLS_EXPECTED_MESSAGES
            .iter()
            .any(|text| detail.contains(text))
    {
        return BackendError::new(
            ErrorCategory::Tls,
            CallOutcome::NotApplied,
            format!(
                "the API server {} (tls_expected)",
                explain_tls_failure("tls_expected")
            ),
        );
    }

    let verb = operation.verb();
    let resource = operation.resource();
    let (category, outcome, message) = match status {
        StatusCode::UNAUTHORIZED => (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "the API server rejected the service account (401): its token is missing, expired or \
             from another cluster"
                .to_owned(),
        ),
        // RBAC words its refusal like this. Quotas and admission policies also respond with 403.
        StatusCode::FORBIDDEN if detail.contains(&format!("cannot {verb} resource \"leases\"")) => {
            (
                ErrorCategory::Config,
                CallOutcome::NotApplied,
                format!(
                    "the service account cannot {verb} {resource} in namespace {namespace}: \
                     {ROLE_BINDING_REMEDY}; {detail}"
                ),
            )
        }
        StatusCode::FORBIDDEN => (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            format!(
                "the service account cannot {verb} {resource} in namespace {namespace}: {detail}"
            ),
        ),
        StatusCode::NOT_FOUND => (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            format!("namespace {namespace} does not exist: {detail}"),
        ),
        StatusCode::TOO_MANY_REQUESTS => (
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "the API server is throttling requests (429)".to_owned(),
        ),
        StatusCode::PAYLOAD_TOO_LARGE => (
            ErrorCategory::Full,
            CallOutcome::NotApplied,
            format!("the object is too large for the API server: {detail}"),
        ),
        // With 410, a watch or a list has become too old, and must start again.
        status if status.is_server_error() || status == StatusCode::GONE => (
            ErrorCategory::Unavailable,
            operation.failure_outcome(),
            format!(
                "the API server failed to {verb} a Lease ({}): {detail}",
                status.as_u16()
            ),
        ),
        status => (
            ErrorCategory::Protocol,
            CallOutcome::NotApplied,
            format!(
                "the API server refused to {verb} a Lease ({}): {detail}",
                status.as_u16()
            ),
        ),
    };

    let error = BackendError::new(category, outcome, message);
    match (status, operation) {
        (StatusCode::NOT_FOUND, _) => error.with_reason(status_reasons::SCHEMA_MISSING),
        (StatusCode::GONE, ApiOperation::List) => error.with_reason(BackendError::STALE_CURSOR),
        _ => error,
    }
}

/// Converts the error of a request that got no response.
pub(super) fn from_transport_error(error: &(dyn StdError + 'static)) -> BackendError {
    // A token that cannot be refreshed is not reported as `kube::Error::Auth`, but as its source.
    let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
    if causes.any(<dyn StdError>::is::<AuthError>) {
        return no_credentials(error);
    }
    pool::transport_error("the API server", error, explain_tls_failure)
}

/// Explains a failed TLS handshake and how to fix it. The generic explanations do not always apply,
/// because this backend takes its TLS settings from the kubeconfig or the service account instead
/// of the policy.
fn explain_tls_failure(reason: &str) -> &'static str {
    match reason {
        "not_tls" => {
            "does not use TLS on this port: fix the port in the kubeconfig's server URL, or use \
             http://"
        }
        "tls_expected" => "expects TLS on this port: use https:// in the kubeconfig's server URL",
        "unknown_ca" => {
            "presented a certificate that is self-signed or signed by an unknown CA: add the CA \
             to the kubeconfig's certificate-authority-data, or to the service account's ca.crt"
        }
        "certificate_is_authority" => {
            "presented a CA certificate (such as a self-signed one) instead of a server \
             certificate: issue a server certificate from a CA of your own"
        }
        "name_mismatch" => {
            "presented a certificate for a different host name: fix the address, or set \
             tls-server-name in the kubeconfig to that name"
        }
        reason => tls_explanation(reason),
    }
}

/// Builds the error for when there is neither a usable kubeconfig nor a service account.
pub(super) fn no_credentials(error: &(dyn StdError + 'static)) -> BackendError {
    let cause = describe_kube_error(error);
    let message = format!("cannot connect to the API server: {cause}");
    BackendError::not_applied(ErrorCategory::Config, message)
}

/// Builds the error for a request that could not be constructed, such as one with an invalid name
/// in its URL.
pub(super) fn invalid_request(error: http::Error) -> BackendError {
    BackendError::new(
        ErrorCategory::Protocol,
        CallOutcome::NotApplied,
        "failed to build the request",
    )
    .with_source(error)
}

/// Extracts the server's message from a response body, truncated and without control characters.
fn server_message(body: &[u8]) -> String {
    let message = serde_json::from_slice::<Status>(body).map(|status| status.message);
    let text = message.unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned());

    text.chars()
        .map(|char| if char.is_control() { ' ' } else { char })
        .take(MAX_MESSAGE_CHARS)
        .collect::<String>()
        .trim()
        .to_owned()
}
