//! Request errors and their responses. This is the only module that maps errors to HTTP statuses.

use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use pawl_client::Error as LockError;
use serde_json::json;

use super::response::JsonLine;
use crate::store::StoreError;

/// The problem code of a write that was refused because of its fencing token.
pub(super) const STALE: &str = "stale";

/// The reason why a request failed. Unless stated otherwise, nothing was written.
#[derive(Debug, thiserror::Error)]
pub(super) enum BankError {
    /// The body is not JSON, not UTF-8, or truncated.
    #[error("{0}")]
    Malformed(String),
    /// The body is valid JSON, but a field, a header or a name in the path is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The body exceeds the size limit.
    #[error("the body is larger than {} bytes", super::limits::MAX_BODY_BYTES)]
    BodyTooLarge,
    /// No route for this path.
    #[error("not found")]
    NoRoute,
    /// The path exists, but not with this method.
    #[error("method not allowed; see the Allow header")]
    MethodNotAllowed,
    /// An order with this id already exists.
    #[error("the order {0} already exists")]
    OrderExists(String),
    /// The balance is too low.
    #[error("the balance is {balance}, which is less than {amount}")]
    InsufficientFunds { balance: i64, amount: i64 },
    /// The order's status does not allow the change.
    #[error("cannot mark the order as {to}: it must be {from}, but is {status}")]
    InvalidTransition {
        status: String,
        from: &'static str,
        to: &'static str,
    },
    /// In the `optimistic` lock mode, other requests changed the rows during every attempt.
    #[error("gave up after {tries} attempts because of concurrent updates")]
    Contended { tries: u32 },
    /// The lease expired before the write, and the bank noticed in time to skip the write.
    #[error("the lock was lost before the write; nothing was written")]
    LockLost,
    /// The lock was not acquired.
    #[error("unable to acquire lock: {0}")]
    Lock(#[from] LockError),
    /// The request stopped waiting for its lock, because the sidecar's backend is unavailable.
    #[error("unable to acquire lock: {0}")]
    LockOutage(String),
    /// The store failed, or refused the write.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The metrics cannot be encoded.
    #[error(transparent)]
    Metrics(#[from] prometheus::Error),
}

impl BankError {
    /// Returns the stable problem code, which is also the `result` label of the deductions metric.
    pub(super) fn code(&self) -> &'static str {
        let (_, code) = self.status_and_code();
        code
    }

    /// Returns the HTTP status and the problem code. A 503 means that a retry may help.
    fn status_and_code(&self) -> (StatusCode, &'static str) {
        use StatusCode as Http;
        match self {
            Self::Malformed(_) => (Http::BAD_REQUEST, "malformed"),
            Self::Invalid(_) => (Http::UNPROCESSABLE_ENTITY, "invalid"),
            Self::BodyTooLarge => (Http::PAYLOAD_TOO_LARGE, "too_large"),
            Self::NoRoute => (Http::NOT_FOUND, "no_route"),
            Self::MethodNotAllowed => (Http::METHOD_NOT_ALLOWED, "method"),
            Self::OrderExists(_) => (Http::CONFLICT, "exists"),
            Self::InsufficientFunds { .. } => (Http::PAYMENT_REQUIRED, "insufficient"),
            Self::InvalidTransition { .. } => (Http::CONFLICT, "status"),
            Self::Contended { .. } => (Http::SERVICE_UNAVAILABLE, "contended"),
            Self::LockLost | Self::Lock(LockError::Lost(_)) => {
                (Http::SERVICE_UNAVAILABLE, "lock_lost")
            }
            Self::Lock(LockError::Held { .. }) => (Http::SERVICE_UNAVAILABLE, "lock_held"),
            Self::Lock(LockError::Invalid { .. }) => (Http::BAD_GATEWAY, "lock_failed"),
            Self::Lock(LockError::Unavailable { .. }) | Self::LockOutage(_) => {
                (Http::SERVICE_UNAVAILABLE, "lock_unavailable")
            }
            Self::Store(StoreError::StaleToken { .. }) => (Http::CONFLICT, STALE),
            Self::Store(StoreError::ConcurrentChange) => (Http::CONFLICT, "reopened"),
            Self::Store(StoreError::Overflow) => (Http::UNPROCESSABLE_ENTITY, "overflow"),
            Self::Store(StoreError::Busy) => (Http::SERVICE_UNAVAILABLE, "store_busy"),
            Self::Store(StoreError::Unreachable(_)) => {
                (Http::SERVICE_UNAVAILABLE, "store_unavailable")
            }
            Self::Store(StoreError::Unconfirmed(_)) => (Http::INTERNAL_SERVER_ERROR, "unconfirmed"),
            Self::Store(_) | Self::Metrics(_) => (Http::INTERNAL_SERVER_ERROR, "failed"),
        }
    }

    /// Returns how long the caller should wait before retrying, or `None` if a retry would not
    /// help.
    fn retry_after(&self) -> Option<Duration> {
        let (status, _) = self.status_and_code();
        match self {
            _ if status != StatusCode::SERVICE_UNAVAILABLE => None,
            Self::Lock(
                LockError::Held { retry_after, .. } | LockError::Unavailable { retry_after, .. },
            ) => retry_after.or(Some(Duration::from_secs(1))),
            Self::LockOutage(_) | Self::Store(_) => Some(Duration::from_secs(1)),
            _ => Some(Duration::from_millis(100)),
        }
    }
}

impl IntoResponse for BankError {
    /// Builds the response, which is an RFC 9457 problem document.
    fn into_response(self) -> Response {
        let (status, code) = self.status_and_code();
        tracing::debug!(code, error = %self, "refused");

        let mut body = json!({
            "type": format!("urn:pawl-demo:problem:{code}"),
            "code": code,
            "title": status.canonical_reason(),
            "status": status.as_u16(),
            "detail": self.to_string(),
        });

        let mut retry_after = None;
        if let Some(delay) = self.retry_after() {
            body["retryAfterMs"] = json!(delay.as_millis());
            // `Retry-After` takes whole seconds, so round up.
            let seconds = delay.as_secs() + u64::from(delay.subsec_nanos() > 0);
            retry_after = Some([(RETRY_AFTER, seconds)]);
        }
        if let Self::Store(StoreError::StaleToken { token, highest }) = self {
            body["fencingToken"] = json!(token);
            body["highestToken"] = json!(highest);
        }

        let media_type = [(CONTENT_TYPE, "application/problem+json")];
        (status, media_type, retry_after, JsonLine(body)).into_response()
    }
}
