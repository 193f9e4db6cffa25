//! The errors of calls, apart from those of a protocol.

use super::process::ProcessError;
use crate::engine::EngineError;

/// Why a call failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// The policy requires the pod's bearer token, and the call has not shown it.
    #[error("{0}")]
    Unauthorized(&'static str),
    /// The policy requires a token, and this sidecar has none.
    #[error("the policy requires a token, and this sidecar was started without --token-file")]
    NoToken,
    /// The Idempotency-Key is not valid.
    #[error("the Idempotency-Key is not 1 to 128 printable ASCII characters")]
    InvalidKey,
    /// The Idempotency-Key belongs to another request.
    #[error("the Idempotency-Key was used for a request with another method, path or body")]
    Mismatch,
    /// As many leases are bound to processes as may be.
    #[error("bound_leases: at most {max}")]
    TooManyBound {
        /// The bound.
        max: usize,
    },
    /// The lease cannot be bound to the caller's process.
    #[error("bind {0}")]
    Process(ProcessError),
    /// An acquire, an inspection or a fence.
    #[error("{0}")]
    Engine(#[from] EngineError),
}

impl From<ProcessError> for Failure {
    fn from(error: ProcessError) -> Self {
        match error {
            ProcessError::TooMany { max } => Self::TooManyBound { max },
            other => Self::Process(other),
        }
    }
}
