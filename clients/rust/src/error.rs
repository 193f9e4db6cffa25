//! The errors of the client.

use std::fmt;
use std::time::Duration;

/// The reason why a call failed. An error never means that a lock was granted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The key was still busy when the wait ended.
    #[error("{detail}")]
    #[non_exhaustive]
    Held {
        /// Why the key is busy, such as `held`, `min_hold` or `lock_delay`.
        reason: String,
        /// Who has the key, if that is known.
        holder: Option<Holder>,
        /// The sidecar's explanation.
        detail: String,
        /// How long the sidecar suggests to wait before another attempt.
        retry_after: Option<Duration>,
    },
    /// The lease has ended, and does not protect the work.
    #[error(transparent)]
    Lost(#[from] Lost),
    /// The sidecar or its backend could not serve the call, despite any
    /// [retries](crate::ClientBuilder::retry_for).
    #[error("{detail}")]
    #[non_exhaustive]
    Unavailable {
        /// One of the sidecar's error codes, or one that the client adds:
        ///
        /// - `no_sidecar`: the sidecar cannot be reached, has closed the connection, or is silent.
        /// - `timed_out`: a try got no response within its [`timeout`](crate::Acquire::timeout).
        /// - `not_marked`: a job succeeded, but its mark is not confirmed, so it may run again.
        code: String,
        /// The sidecar's reason, such as `recovering` or `overloaded`.
        reason: Option<String>,
        /// What went wrong.
        detail: String,
        /// How long the sidecar suggests to wait before another attempt. In a recovery pause, this
        /// is the time that is left.
        retry_after: Option<Duration>,
    },
    /// An argument or a setting is wrong, so a retry does not help.
    #[error("{detail}")]
    #[non_exhaustive]
    Invalid {
        /// An error code, such as `invalid_key` or `unknown_policy`.
        code: String,
        /// The sidecar's reason, if it gave one.
        reason: Option<String>,
        /// What is wrong, and how to correct it.
        detail: String,
        /// How long the refusal lasts, if it ends by itself, as `too_many_occurrences` does.
        retry_after: Option<Duration>,
        /// Whether the policy was not found, and the sidecar has no other either.
        #[doc(hidden)]
        has_no_policies: bool,
    },
}

impl Error {
    /// Returns the error's stable code, such as `held` or `backend_unavailable`.
    pub fn code(&self) -> &str {
        match self {
            Self::Held { .. } => "held",
            Self::Lost(_) => "lease_lost",
            Self::Unavailable { code, .. } | Self::Invalid { code, .. } => code,
        }
    }

    /// Returns the error's reason, such as `min_hold`, `not_owner` or `recovering`, if it has one.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Held { reason, .. } | Self::Lost(Lost { reason, .. }) => Some(reason),
            Self::Unavailable { reason, .. } | Self::Invalid { reason, .. } => reason.as_deref(),
        }
    }

    /// Returns how long the sidecar suggests to wait before another attempt, if it does.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Held { retry_after, .. }
            | Self::Unavailable { retry_after, .. }
            | Self::Invalid { retry_after, .. } => *retry_after,
            Self::Lost(_) => None,
        }
    }

    /// Returns whether this is a refusal which means that somebody else has taken on the work.
    pub(crate) fn allows_skip(&self) -> bool {
        matches!(self, Self::Held { reason, .. } if reason == "held" || reason == "min_hold")
    }

    pub(crate) fn invalid(code: &str, detail: impl Into<String>) -> Self {
        Self::Invalid {
            code: code.to_owned(),
            reason: None,
            detail: detail.into(),
            retry_after: None,
            has_no_policies: false,
        }
    }

    pub(crate) fn unavailable(code: &str, detail: impl Into<String>) -> Self {
        Self::Unavailable {
            code: code.to_owned(),
            reason: None,
            detail: detail.into(),
            retry_after: None,
        }
    }

    pub(crate) fn no_sidecar(detail: impl Into<String>) -> Self {
        Self::unavailable("no_sidecar", detail)
    }
}

/// The owner of a busy key. It is only a hint, because the key can move at any time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The owner's name, which by default is the name of its pod.
    pub owner: String,
    /// The owner's fencing token, if the sidecar knows it.
    pub token: Option<u64>,
}

/// A lease has ended, so it does not protect the work. Another caller may have the key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the lock on {} was lost ({reason}): {detail}", .keys.join(", "))]
#[non_exhaustive]
pub struct Lost {
    /// The keys of the lease.
    pub keys: Vec<String>,
    /// One of the sidecar's reasons, such as `not_owner` or `draining`, or one that the client
    /// adds:
    ///
    /// - `deadline`: only the margin is left, because no renewal came or because `max_hold` ends.
    /// - `disconnected`: the connection to the sidecar has ended, or the task that read it.
    /// - `released`: the lease was released.
    /// - `forked`: the lease belongs to the parent process.
    /// - `cancelled`: the future of `once` or `lead` was dropped, or its work panicked.
    pub reason: String,
    /// An explanation for people.
    pub detail: String,
}

impl Lost {
    pub(crate) fn new(keys: &[String], reason: &str, detail: impl Into<String>) -> Self {
        Self {
            keys: keys.to_vec(),
            reason: reason.to_owned(),
            detail: detail.into(),
        }
    }

    pub(crate) fn disconnected(keys: &[String], detail: impl Into<String>) -> Self {
        Self::new(keys, "disconnected", detail)
    }

    pub(crate) fn released(keys: &[String]) -> Self {
        Self::new(keys, "released", "the lease was released")
    }

    pub(crate) fn deadline(keys: &[String]) -> Self {
        let detail = "the lease ran out of time: no renewal arrived, max_hold is expiring, or \
                      this process's wall clock is ahead of the sidecar's";
        Self::new(keys, "deadline", detail)
    }

    /// Adds what the sidecar reported when the lease was given up.
    pub(crate) fn add_cause(&mut self, cause: &Self) {
        let Self { reason, detail, .. } = cause;
        self.detail = format!("{}; the sidecar reports {reason}: {detail}", self.detail);
    }

    pub(crate) fn is_deadline(&self) -> bool {
        self.reason == "deadline"
    }

    pub(crate) fn is_release(&self) -> bool {
        self.reason == "released"
    }
}

/// The reason why [`once`](crate::Client::once) or [`lead`](crate::Client::lead) failed.
///
/// It is a [`std::error::Error`] even if `E` is not, as with `Box<dyn Error>` and `anyhow::Error`.
/// The work's error is therefore part of the message, and not its `source`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunError<E> {
    /// The lease was not acquired, or the run was not marked. This is never [`Error::Lost`].
    Lock(Error),
    /// The work failed while the lease was held.
    Work(E),
    /// The lease was lost before the work had ended.
    Lost {
        /// The loss.
        lost: Lost,
        /// The work's own error, if it ran and failed.
        work_error: Option<E>,
    },
}

impl<E> From<Error> for RunError<E> {
    fn from(error: Error) -> Self {
        match error {
            Error::Lost(lost) => Self::Lost {
                lost,
                work_error: None,
            },
            error => Self::Lock(error),
        }
    }
}

impl<E: fmt::Display> fmt::Display for RunError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lock(error) => error.fmt(f),
            Self::Work(error) => error.fmt(f),
            Self::Lost { lost, work_error } => match work_error {
                Some(error) => write!(f, "{lost}; the work failed with: {error}"),
                None => lost.fmt(f),
            },
        }
    }
}

impl<E: fmt::Debug + fmt::Display> std::error::Error for RunError<E> {}
