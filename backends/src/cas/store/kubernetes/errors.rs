//! Converts errors of the API server and of the connection.

use std::error::Error as StdError;

use http::StatusCode;
use kube::core::Status;
use pawl_crds::conditions::reasons;
use pawl_kit::tls::tls_explanation;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};

use crate::connection::pool;

/// Maximum length of the server's message in an error, in bytes.
const MAX_WORDS: usize = 300;

/// What servers answer to plain text at a port for TLS: those in Go, as the API server, and nginx.
const TLS_EXPECTED: [&str; 2] = [
    "HTTP request to an HTTPS server",
    "plain HTTP request was sent to HTTPS port",
];

/// The operation of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    Get,
    List,
    Watch,
    Create,
    Update,
    Delete,
    Review,
}

impl Operation {
    /// The verb that a role must allow.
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

    /// Whether the request may have taken effect if there was no answer.
    pub(super) const fn outcome(self) -> CallOutcome {
        match self {
            Self::Create | Self::Update | Self::Delete => CallOutcome::Unknown,
            Self::Get | Self::List | Self::Watch | Self::Review => CallOutcome::NotApplied,
        }
    }
}

/// Converts an answer that is neither a success nor a conflict.
pub(super) fn refused(
    status: StatusCode,
    body: &[u8],
    operation: Operation,
    namespace: &str,
) -> BackendError {
    let words = words(body);
    if status == StatusCode::BAD_REQUEST && TLS_EXPECTED.iter().any(|text| words.contains(text)) {
        return BackendError::new(
            ErrorCategory::Tls,
            CallOutcome::NotApplied,
            format!("the API server {} (tls_expected)", explain("tls_expected")),
        );
    }
    let (verb, resource) = (operation.verb(), operation.resource());
    let (category, outcome, message) = match status {
        StatusCode::UNAUTHORIZED => (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            "the API server does not accept this service account (401): its token is missing, expired or from another \
             cluster"
                .to_owned(),
        ),
        StatusCode::FORBIDDEN => (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            format!("the service account may not {verb} {resource} in namespace {namespace}: {words}"),
        ),
        StatusCode::NOT_FOUND => (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            format!("the API server has no namespace {namespace}: {words}"),
        ),
        StatusCode::TOO_MANY_REQUESTS => (
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "the API server has too many requests (429)".to_owned(),
        ),
        StatusCode::PAYLOAD_TOO_LARGE => (
            ErrorCategory::Full,
            CallOutcome::NotApplied,
            format!("the object is too large for the API server: {words}"),
        ),
        status if status.is_server_error() => (
            ErrorCategory::Unavailable,
            operation.outcome(),
            format!("the API server failed to {verb} a Lease ({}): {words}", status.as_u16()),
        ),
        status => (
            ErrorCategory::Protocol,
            CallOutcome::NotApplied,
            format!("the API server refused to {verb} a Lease ({}): {words}", status.as_u16()),
        ),
    };
    let error = BackendError::new(category, outcome, message);
    if status == StatusCode::NOT_FOUND {
        error.with_reason(reasons::SCHEMA_MISSING)
    } else {
        error
    }
}

/// Converts the error of a request without an answer.
pub(super) fn unanswered(error: &(dyn StdError + 'static)) -> BackendError {
    if let Some(kube::Error::Auth(error)) = error.downcast_ref() {
        let message = format!("the service account's token cannot be read: {error}");
        return BackendError::not_applied(ErrorCategory::Config, message);
    }
    pool::unanswered("the API server", error, explain)
}

/// A failed handshake, with the remedy. A policy has no TLS settings for this backend: they are in the kubeconfig, or come with
/// the service account.
fn explain(reason: &str) -> &'static str {
    match reason {
        "not_tls" => {
            "does not speak TLS at this port: correct the port of the kubeconfig's server, or write http:// there"
        }
        "tls_expected" => "speaks TLS at this port: write https:// in the kubeconfig's server",
        "unknown_ca" => {
            "has a certificate of an authority that is not trusted, or a self-signed one: put the authority into \
             certificate-authority-data of the kubeconfig, or into ca.crt of the service account"
        }
        "certificate_is_authority" => {
            "shows the certificate of an authority, such as a self-signed one: issue one for the server"
        }
        "name_mismatch" => {
            "has a certificate for another name: correct the address, or give that name as tls-server-name in the kubeconfig"
        }
        reason => tls_explanation(reason),
    }
}

/// There is neither a kubeconfig nor a service account.
pub(super) fn no_access(error: &(dyn StdError + 'static)) -> BackendError {
    let message = "there is neither a kubeconfig nor a service account's token to reach the API server with \
                   (automountServiceAccountToken)";
    BackendError::new(ErrorCategory::Config, CallOutcome::NotApplied, message)
        .with_source(error.to_string())
}

/// A name that cannot be part of a request.
pub(super) fn not_a_request(error: http::Error) -> BackendError {
    BackendError::new(
        ErrorCategory::Protocol,
        CallOutcome::NotApplied,
        "a request cannot be made",
    )
    .with_source(error)
}

/// The server's message.
fn words(body: &[u8]) -> String {
    let message = serde_json::from_slice::<Status>(body).map(|status| status.message);
    let text = message.unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned());
    let printable = text
        .chars()
        .map(|char| if char.is_control() { ' ' } else { char });
    printable
        .take(MAX_WORDS)
        .collect::<String>()
        .trim()
        .to_owned()
}
