//! Errors of requests and the answers for them: the only module that knows HTTP statuses.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::{Response, StatusCode};
use serde_json::json;

use crate::pawl::PawlError;
use crate::store::StoreError;

/// The reason why a request failed. Unless stated otherwise, nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum BankError {
    /// The body is not JSON, not UTF-8, or truncated.
    #[error("{0}")]
    Malformed(String),
    /// The body is JSON with a wrong field or value.
    #[error("{0}")]
    Invalid(String),
    /// The body is larger than the bank reads.
    #[error("the body is larger than {} bytes", super::limits::MAX_BODY)]
    TooLarge,
    /// The body did not arrive in time.
    #[error("the body did not arrive within {:?}", super::limits::READ_LIMIT)]
    Slow,
    /// No route for this path.
    #[error("not found")]
    NoRoute,
    /// The path exists, but not with this method.
    #[error("use {0}")]
    Method(&'static str),
    /// An order with this id exists.
    #[error("the order {0} already exists")]
    Exists(String),
    /// The balance is too low.
    #[error("the balance is {balance}, which is less than {amount}")]
    Insufficient {
        /// The balance.
        balance: i64,
        /// The requested amount.
        amount: i64,
    },
    /// The order's status does not allow the change.
    #[error("the order is {status}; only {from} can become {to}")]
    Status {
        /// The current status.
        status: String,
        /// The required status.
        from: &'static str,
        /// The requested status.
        to: String,
    },
    /// The fence refused the write.
    #[error("the fencing token {token} is stale: {highest} was seen before; nothing was written")]
    Stale {
        /// The token that the write carried.
        token: i64,
        /// The highest token that was seen.
        highest: i64,
    },
    /// Another request wrote, or reset the account, between the read and the write.
    #[error("another request changed it after it was read; nothing was written")]
    Reopened,
    /// Other requests changed the rows during every attempt.
    #[error("other requests changed it during each of {tries} attempts")]
    Contended {
        /// The number of attempts.
        tries: u32,
    },
    /// The lease ended before the write, and the bank noticed in time.
    #[error("the lock was lost before the write; nothing was written")]
    LockLost,
    /// The lock was not acquired.
    #[error("unable to acquire lock: {0}")]
    Lock(#[from] PawlError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The request's task ended without a result.
    #[error("the request was aborted")]
    BrokenOff,
}

impl BankError {
    /// The stable code of the problem, which is also the metric's `result`.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Invalid(_) => "invalid",
            Self::TooLarge => "too_large",
            Self::Slow => "slow",
            Self::NoRoute => "no_route",
            Self::Method(_) => "method",
            Self::Exists(_) => "exists",
            Self::Insufficient { .. } => "insufficient",
            Self::Status { .. } => "status",
            Self::Stale { .. } => "stale",
            Self::Reopened => "reopened",
            Self::Contended { .. } => "contended",
            Self::LockLost => "lock_lost",
            Self::Lock(PawlError::Held { .. }) => "lock_held",
            Self::Lock(e) if e.retry_after().is_some() => "lock_unavailable",
            Self::Lock(_) => "lock_failed",
            Self::Store(StoreError::Overflow) => "overflow",
            Self::Store(StoreError::Busy) => "store_busy",
            Self::Store(StoreError::Unreachable(_)) => "store_unavailable",
            Self::Store(StoreError::Unconfirmed(_)) => "unconfirmed",
            Self::Store(_) | Self::BrokenOff => "failed",
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::Insufficient { .. } => StatusCode::PAYMENT_REQUIRED,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::Method(_) => StatusCode::METHOD_NOT_ALLOWED,
            Self::Slow => StatusCode::REQUEST_TIMEOUT,
            Self::Exists(_) | Self::Status { .. } | Self::Stale { .. } | Self::Reopened => {
                StatusCode::CONFLICT
            }
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Invalid(_) | Self::Store(StoreError::Overflow) => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Self::Lock(e) if e.retry_after().is_none() => StatusCode::BAD_GATEWAY,
            Self::Contended { .. }
            | Self::LockLost
            | Self::Lock(_)
            | Self::Store(StoreError::Busy | StoreError::Unreachable(_)) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Store(_) | Self::BrokenOff => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Lock(e) => e.retry_after(),
            Self::Contended { .. } | Self::LockLost => Some(Duration::from_millis(100)),
            Self::Store(StoreError::Busy | StoreError::Unreachable(_)) => {
                Some(Duration::from_secs(1))
            }
            _ => None,
        }
    }

    /// The answer, as defined by RFC 9457.
    pub fn response(&self) -> Response<Full<Bytes>> {
        let status = self.status();
        let mut body = json!({
            "type": format!("urn:pawl-demo:problem:{}", self.code()),
            "code": self.code(),
            "title": status.canonical_reason().unwrap_or("error"),
            "status": status.as_u16(),
            "detail": self.to_string(),
        });
        let mut response = Response::new(Full::default());
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if let Some(after) = self.retry_after() {
            body["retryAfterMs"] = u64::try_from(after.as_millis()).unwrap_or(u64::MAX).into();
            headers.insert(
                RETRY_AFTER,
                HeaderValue::from(after.as_secs() + u64::from(after.subsec_nanos() > 0)),
            );
        }
        match self {
            Self::Stale { token, highest } => {
                body["fencingToken"] = (*token).into();
                body["highestToken"] = (*highest).into();
            }
            Self::Method(allowed) => {
                headers.insert(ALLOW, HeaderValue::from_static(allowed));
            }
            _ => {}
        }
        let text = format!("{body}\n");
        *response.body_mut() = Full::new(text.into());
        response
    }
}
