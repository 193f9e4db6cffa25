//! Converts ZooKeeper's error codes and connection failures to [`BackendError`]s.

use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory, status_reasons},
};

/// A ZooKeeper error code (`KeeperException.Code`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ErrorCode(pub(super) i32);

impl ErrorCode {
    pub(super) const OK: Self = Self(0);
    pub(super) const NO_NODE: Self = Self(-101);
    pub(super) const NO_AUTH: Self = Self(-102);
    pub(super) const BAD_VERSION: Self = Self(-103);
    pub(super) const NODE_EXISTS: Self = Self(-110);
    pub(super) const SESSION_EXPIRED: Self = Self(-112);
    pub(super) const INVALID_ACL: Self = Self(-114);
    pub(super) const AUTH_FAILED: Self = Self(-115);
    pub(super) const SESSION_MOVED: Self = Self(-118);
    /// The server enforces a login (`enforce.auth.enabled`). Its name for this code mentions SASL,
    /// but it uses the code for every scheme.
    const LOGIN_REQUIRED: Self = Self(-124);
    const QUOTA_EXCEEDED: Self = Self(-125);
    const THROTTLED: Self = Self(-127);

    /// Returns whether a node has changed since it was read, so that the caller should read it
    /// again and retry.
    pub(super) const fn is_conflict(self) -> bool {
        matches!(self, Self::NO_NODE | Self::BAD_VERSION | Self::NODE_EXISTS)
    }

    /// Returns whether the connection is unusable after this error.
    pub(super) const fn is_fatal_to_connection(self) -> bool {
        matches!(
            self,
            Self::SESSION_EXPIRED | Self::SESSION_MOVED | Self::AUTH_FAILED | Self::LOGIN_REQUIRED
        )
    }

    /// Converts the code that `server` returned for an operation on `path`.
    pub(super) fn into_backend_error(self, server: &str, path: &str) -> BackendError {
        let not_applied = |category, message: String| BackendError::not_applied(category, message);

        match self {
            Self::NO_AUTH => not_applied(
                ErrorCategory::Config,
                format!(
                    "the ZooKeeper server {server} denied access to {path}: its ACL belongs to a \
                     different user, or the password is wrong"
                ),
            )
            .with_reason(status_reasons::AUTH_FAILED),
            Self::AUTH_FAILED | Self::INVALID_ACL => not_applied(
                ErrorCategory::Config,
                format!("the ZooKeeper server {server} rejected the credentials"),
            )
            .with_reason(status_reasons::AUTH_FAILED),
            Self::LOGIN_REQUIRED => not_applied(
                ErrorCategory::Config,
                format!(
                    "the ZooKeeper server {server} requires a login: set credentialsSecretRef, \
                     and allow the digest scheme in the server's enforce.auth.schemes"
                ),
            )
            .with_reason(status_reasons::AUTH_FAILED),
            Self::SESSION_EXPIRED | Self::SESSION_MOVED => not_applied(
                ErrorCategory::Connection,
                format!("the session with the ZooKeeper server {server} has expired"),
            ),
            Self::QUOTA_EXCEEDED => not_applied(
                ErrorCategory::Full,
                format!(
                    "the ZooKeeper server {server} rejected the request: quota exceeded for {path}"
                ),
            ),
            Self::THROTTLED => not_applied(
                ErrorCategory::Unavailable,
                format!("the ZooKeeper server {server} is throttling requests"),
            ),
            Self(code) => BackendError::new(
                ErrorCategory::Protocol,
                CallOutcome::Unknown,
                format!("the ZooKeeper server {server} returned error {code} for {path}"),
            ),
        }
    }
}

/// Builds the error for a connection that broke or stopped responding before the reply arrived.
pub(super) fn connection_lost(server: &str) -> BackendError {
    let message = format!("lost the connection to the ZooKeeper server {server}");
    BackendError::new(ErrorCategory::Connection, CallOutcome::Unknown, message)
}
