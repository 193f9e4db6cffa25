//! The errors of the sidecar client, and how responses map to them.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Response, StatusCode};
use serde_json::Value;

use crate::http::HttpError;

/// The reason why a lock was not acquired, or was lost.
#[derive(Debug, thiserror::Error)]
pub enum PawlError {
    /// 423: another owner still held the key when the wait timed out.
    #[error("it is held by {holder}")]
    Held {
        /// The holder's display name.
        holder: String,
        /// The minimum time to wait before retrying.
        retry_after: Duration,
    },
    /// 429 or 503: a limit has been reached, the sidecar is draining, or the backend is not
    /// responding.
    #[error("{detail}")]
    Unavailable {
        /// The sidecar's explanation.
        detail: String,
        /// The minimum time to wait before retrying.
        retry_after: Duration,
    },
    /// 410: the lease was lost or has expired.
    #[error("the lock had been lost: {reason}")]
    Lost {
        /// The sidecar's explanation.
        reason: String,
    },
    /// Any other error status. It points to a bug or a misconfiguration in the client, so retrying
    /// does not help.
    #[error("the sidecar refused ({status}): {detail}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The sidecar's explanation.
        detail: String,
    },
    /// No response arrived. The caller must assume that nothing was granted.
    #[error(transparent)]
    NoResponse(#[from] HttpError),
    /// The response does not conform to the API. The caller must not treat it as a grant.
    #[error("the sidecar's response makes no sense: {0}")]
    InvalidResponse(&'static str),
}

impl PawlError {
    /// Converts a problem document that carries its own HTTP status, such as the data of a `failed`
    /// stream event.
    pub fn from_problem(body: &Value) -> Self {
        let status = body["status"].as_u64().and_then(|s| u16::try_from(s).ok());
        let status = status.and_then(|s| StatusCode::from_u16(s).ok());
        parse_problem(status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), body)
    }

    /// Returns how long to wait before retrying, or `None` if the error is permanent.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Held { retry_after, .. } | Self::Unavailable { retry_after, .. } => {
                Some(*retry_after)
            }
            Self::NoResponse(_) => Some(Duration::from_secs(1)),
            Self::Lost { .. } | Self::Refused { .. } | Self::InvalidResponse(_) => None,
        }
    }
}

/// Returns the JSON body of a successful response (null if the body is empty), or converts an error
/// response to a [`PawlError`].
pub(super) fn parse_response(response: &Response<Bytes>) -> Result<Value, PawlError> {
    let body: Option<Value> = serde_json::from_slice(response.body()).ok();
    let status = response.status();

    if status.is_success() {
        return match body {
            Some(body) => Ok(body),
            None if response.body().is_empty() => Ok(Value::Null),
            None => Err(PawlError::InvalidResponse("not JSON")),
        };
    }

    Err(parse_problem(status, &body.unwrap_or_default()))
}

/// Converts an RFC 9457 problem document to an error.
fn parse_problem(status: StatusCode, body: &Value) -> PawlError {
    let field = |name: &str| body[name].as_str().map(str::to_owned);
    let detail = field("detail")
        .or(field("title"))
        .unwrap_or_else(|| status.to_string());
    let retry_after = Duration::from_millis(body["retryAfterMs"].as_u64().unwrap_or(1000));
    let holder = || field("holder").or(body["holder"]["owner"].as_str().map(str::to_owned));

    match status {
        StatusCode::LOCKED => PawlError::Held {
            holder: holder().unwrap_or("someone else".into()),
            retry_after,
        },
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => PawlError::Unavailable {
            detail,
            retry_after,
        },
        StatusCode::GONE => PawlError::Lost {
            reason: field("reason").unwrap_or(detail),
        },
        other => PawlError::Refused {
            status: other.as_u16(),
            detail,
        },
    }
}
