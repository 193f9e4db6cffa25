//! Errors of calls to the sidecar.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Response, StatusCode};
use serde_json::Value;

use crate::http::HttpError;

/// The reason why a lock was not acquired, or was lost.
#[derive(Debug, thiserror::Error)]
pub enum PawlError {
    /// 423: another owner held the key for the whole wait.
    #[error("it is held by {holder}")]
    Held {
        /// The holder's display name.
        holder: String,
        /// The earliest useful time to retry.
        retry_after: Duration,
    },
    /// 429 or 503: a limit is reached, the sidecar is draining, or the backend does not answer.
    #[error("{detail}")]
    Unavailable {
        /// The sidecar's explanation.
        detail: String,
        /// The earliest useful time to retry.
        retry_after: Duration,
    },
    /// 410: the lease was lost or has expired.
    #[error("the lock had been lost: {reason}")]
    Lost {
        /// The reason.
        reason: String,
    },
    /// Any other refusal: a bug or a wrong configuration of the client, so a retry does not help.
    #[error("the sidecar refused ({status}): {detail}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The sidecar's explanation.
        detail: String,
    },
    /// No answer. The client must assume that nothing was granted.
    #[error(transparent)]
    Unknown(#[from] HttpError),
    /// An answer that does not conform to the API. It is not a grant.
    #[error("the sidecar's answer makes no sense: {0}")]
    Strange(&'static str),
}

impl PawlError {
    /// The error in a problem: the data of a stream's event `failed`.
    pub fn of(body: &Value) -> Self {
        let status = body["status"].as_u64().and_then(|s| u16::try_from(s).ok());
        let status = status.and_then(|s| StatusCode::from_u16(s).ok());
        problem(status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), body)
    }

    /// When to retry; `None` if a retry does not help.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Held { retry_after, .. } | Self::Unavailable { retry_after, .. } => {
                Some(*retry_after)
            }
            Self::Unknown(_) => Some(Duration::from_secs(1)),
            Self::Lost { .. } | Self::Refused { .. } | Self::Strange(_) => None,
        }
    }
}

/// The JSON of the answer (null if it has none), or its error.
pub(super) fn check(answer: &Response<Bytes>) -> Result<Value, PawlError> {
    let body: Option<Value> = serde_json::from_slice(answer.body()).ok();
    let status = answer.status();
    if status.is_success() {
        return match body {
            Some(body) => Ok(body),
            None if answer.body().is_empty() => Ok(Value::Null),
            None => Err(PawlError::Strange("not JSON")),
        };
    }
    Err(problem(status, &body.unwrap_or_default()))
}

/// Parses an RFC 9457 problem.
fn problem(status: StatusCode, body: &Value) -> PawlError {
    let text = |name: &str| body[name].as_str().map(str::to_owned);
    let detail = text("detail")
        .or(text("title"))
        .unwrap_or_else(|| status.to_string());
    let retry_after = Duration::from_millis(body["retryAfterMs"].as_u64().unwrap_or(1000));
    let holder = || text("holder").or(body["holder"]["owner"].as_str().map(str::to_owned));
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
            reason: text("reason").unwrap_or(detail),
        },
        other => PawlError::Refused {
            status: other.as_u16(),
            detail,
        },
    }
}
