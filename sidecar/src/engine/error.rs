//! The engine's errors, with everything that the answer to a caller needs.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, Key, LossReason, PolicyName,
    backend::{Holder, Mark},
};

/// Why a call of the engine failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum EngineError {
    /// No policy has this name. A policy whose file was removed is unknown at once, while its leases still live.
    #[error("this sidecar has no policy {name:?}")]
    UnknownPolicy {
        /// The name in the call.
        name: String,
        /// The policies that exist, sorted, at most [`super::MAX_LISTED`].
        known: Vec<PolicyName>,
    },
    /// `-` stands for the only policy, and there is none or more than one.
    #[error("\"-\" stands for the only policy, and there are {}", known.len())]
    AmbiguousPolicy {
        /// The policies that exist, sorted, at most [`super::MAX_LISTED`].
        known: Vec<PolicyName>,
    },
    /// The policy cannot be served, because its file or its backend's configuration is wrong. Only a change of them
    /// helps.
    #[error("the policy {policy} is refused ({reason}): {message}")]
    PolicyRefused {
        /// Its name.
        policy: PolicyName,
        /// A condition's reason in `CamelCase`, such as `SecretMissing`.
        reason: &'static str,
        /// The problem and its remedy, in a sentence without secrets.
        message: String,
    },
    /// The policy's leases are being drained because its backend changed. Nothing new is granted until that is done.
    #[error("the policy {policy} is changing its backend")]
    PolicyDraining {
        /// Its name.
        policy: PolicyName,
    },
    /// A field of the request lies outside of the policy's bounds.
    #[error("{field} {problem}")]
    Invalid {
        /// The field, as the API names it.
        field: &'static str,
        /// The problem with it.
        problem: FieldProblem,
    },
    /// The policy does not allow this key.
    #[error("the policy {policy} does not allow the key {key}; it allows {}", allowed.join(", "))]
    KeyNotAllowed {
        /// The policy's name.
        policy: PolicyName,
        /// The key.
        key: Key,
        /// The policy's patterns.
        allowed: Vec<String>,
    },
    /// The key is held, and the caller's time to wait has passed.
    #[error("the key {key} is held")]
    Held {
        /// The key.
        key: Key,
        /// Its holder, if known.
        holder: Option<Holder>,
        /// When a retry makes sense at the latest, if known.
        retry_after: Option<Duration>,
    },
    /// The run that the key names is done.
    #[error("the run {key} is done; use another key for another run")]
    Done {
        /// The key.
        key: Key,
        /// Its mark.
        mark: Mark,
    },
    /// Only the lease of a run can be marked as done.
    #[error("done=true needs a lease from /v1/once; release this one without it")]
    NotOnce,
    /// A limit is reached.
    #[error("{}: at most {most}", limit.as_str())]
    Limit {
        /// The limit.
        limit: Limit,
        /// Its value.
        most: usize,
        /// When a retry makes sense.
        retry_after: Duration,
    },
    /// The backend failed. If the error's outcome is [`pawl_lock::backend::Outcome::Unknown`], the call is being
    /// compensated.
    #[error("{error}")]
    Backend {
        /// The backend's error.
        error: Arc<BackendError>,
        /// When a retry makes sense.
        retry_after: Duration,
    },
    /// One of several keys was lost while others were waited for. All are released.
    #[error("the key {key} was lost ({}) while other keys were waited for", reason.as_str())]
    LostWhileAcquiring {
        /// The lost key.
        key: Key,
        /// The reason of the loss.
        reason: LossReason,
        /// When a retry makes sense.
        retry_after: Duration,
    },
    /// The sidecar is shutting down.
    #[error("the sidecar is shutting down")]
    Draining,
    /// No lease has this id, or it ended too long ago to be remembered.
    #[error(
        "no lease has this id, or it ended too long ago; ids are secrets of 32 lower-case hexadecimal digits"
    )]
    UnknownLease,
    /// The lease was lost. Final.
    #[error("the lease was lost: {}", reason.as_str())]
    Lost {
        /// The reason.
        reason: LossReason,
    },
    /// The lease was released before. Final.
    #[error("the lease was released before")]
    Released,
    /// A renewal failed at the backend.
    #[error("{error}; the lease lives on to its deadline")]
    NotRenewed {
        /// The backend's error.
        error: Arc<BackendError>,
        /// When a retry makes sense.
        retry_after: Duration,
    },
    /// The lease is released, but the backend has not answered yet whether it was held until then.
    #[error("released, but the backend has not confirmed it yet: {error}")]
    Unconfirmed {
        /// The backend's error.
        error: Arc<BackendError>,
    },
}

/// The problem with a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FieldProblem {
    /// It is shorter than allowed.
    #[error("is shorter than {}ms", least.as_millis())]
    TooShort {
        /// The shortest.
        least: Duration,
    },
    /// It is longer than the policy allows.
    #[error("is longer than {}ms", most.as_millis())]
    TooLong {
        /// The longest.
        most: Duration,
    },
    /// No key is named.
    #[error("is empty")]
    Empty,
    /// Too many keys.
    #[error("has more than {most} entries")]
    TooMany {
        /// The most that are allowed.
        most: usize,
    },
    /// A key is named twice.
    #[error("names a key twice")]
    Duplicate,
    /// Shared holders can neither mark a run nor keep a key closed.
    #[error("must be exclusive for once, and with minHold")]
    Shared,
    /// A fencing token is larger than those of all grants.
    #[error("is larger than every token that can have been granted")]
    NeverGranted,
}

/// A limit that can be reached.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Limit {
    /// `keys.maxHeld` of the policy: keys that this sidecar holds, or is about to.
    MaxHeld,
    /// `keys.maxWaiters` of the policy.
    MaxWaiters,
    /// `keys.maxMarks` of the policy.
    MaxMarks,
    /// The sidecar's own bound on keys over all policies.
    Keys,
    /// The sidecar's own bound on leases over all policies.
    Leases,
    /// The sidecar's own bound on waiters over all policies.
    Waiters,
    /// Renewals of one lease that are under way.
    Renewals,
}

impl Limit {
    /// The limit as answers and metrics name it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::MaxHeld => "max_held",
            Self::MaxWaiters => "max_waiters",
            Self::MaxMarks => "max_marks",
            Self::Keys => "keys",
            Self::Leases => "leases",
            Self::Waiters => "waiters",
            Self::Renewals => "renewals",
        }
    }
}

/// When callers may ask again at a limit, or after a loss.
pub(super) const RETRY: Duration = Duration::from_secs(1);

impl EngineError {
    pub(super) const fn at_limit(limit: Limit, most: usize) -> Self {
        Self::Limit {
            limit,
            most,
            retry_after: RETRY,
        }
    }

    /// The value of the metric label `result`, for the error of an acquire.
    pub fn category(&self) -> &'static str {
        match self {
            Self::UnknownPolicy { .. } | Self::AmbiguousPolicy { .. } => "unknown_policy",
            Self::PolicyRefused { .. } => "refused",
            Self::Held { .. } => "held",
            Self::Done { .. } => "done",
            Self::Limit { .. } => "limit",
            Self::Backend { .. } | Self::LostWhileAcquiring { .. } => "backend",
            Self::PolicyDraining { .. } | Self::Draining => "draining",
            _ => "invalid",
        }
    }
}
