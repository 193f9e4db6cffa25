//! The errors of backend calls.

use std::{borrow::Cow, error::Error as StdError, fmt, sync::Arc};

use crate::time::Instant;

/// The error of a failed backend call. It states what kind of failure occurred, and whether the
/// call may have taken effect.
#[derive(Clone, Debug)]
pub struct BackendError {
    category: ErrorCategory,
    outcome: CallOutcome,
    reason: Option<&'static str>,
    recovers_at: Option<Instant>,
    message: Cow<'static, str>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The kind of failure. It is used as a metric label, and determines the `code` of the API's error
/// response.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ErrorCategory {
    /// No response arrived before the timeout.
    Timeout,
    /// The connection could not be established, or was lost.
    Connection,
    /// The server is reachable but cannot serve requests right now: it is loading, failing over,
    /// busy, read-only or out of connections.
    Unavailable,
    /// The server is out of memory or disk space, or has reached a limit.
    Full,
    /// Credentials, permissions or other settings are wrong. Only a configuration change can fix
    /// this.
    Config,
    /// The TLS handshake failed: a certificate is expired, names a different host or comes from an
    /// unknown authority.
    Tls,
    /// The server's configuration makes locks unsafe.
    Unsafe,
    /// The server's response could not be parsed.
    Protocol,
}

/// Whether a failed call may have taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum CallOutcome {
    /// The call had no effect, and cannot have one later.
    NotApplied,
    /// The call may have taken effect, or may still do so.
    Unknown,
}

/// How soon a failed call is worth retrying.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RetryAdvice {
    /// The failure is probably transient, so retry after a backoff.
    Backoff,
    /// The failure persists until the configuration or the server changes, so retry only rarely.
    Rarely,
}

impl BackendError {
    /// The [reason](Self::reason) for a call that was not sent because it has expired in a queue
    /// that was moving. Its cause is the load, and not the server.
    pub const QUEUE_TOO_LONG: &'static str = "QueueTooLong";

    /// Creates an error. The message is shown to callers and operators. It should name the server
    /// and the remedy, and must not contain secrets.
    pub fn new(
        category: ErrorCategory,
        outcome: CallOutcome,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            category,
            outcome,
            reason: None,
            recovers_at: None,
            message: message.into(),
            source: None,
        }
    }

    /// Creates an error for a call that had no effect and cannot have one later.
    pub fn not_applied(category: ErrorCategory, message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(category, CallOutcome::NotApplied, message)
    }

    /// Creates the error for a call that had no effect, because the server may have lost holds and
    /// grants nothing before `until`.
    pub fn recovering(until: Instant, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            recovers_at: Some(until),
            ..Self::not_applied(ErrorCategory::Unavailable, message)
        }
    }

    /// Creates the error for a call that timed out. Its outcome is unknown.
    pub fn timeout() -> Self {
        Self::new(
            ErrorCategory::Timeout,
            CallOutcome::Unknown,
            "the backend did not respond in time",
        )
    }

    /// Appends a clause to the message.
    #[must_use]
    pub fn with_note(mut self, note: impl fmt::Display) -> Self {
        self.message = format!("{}; {note}", self.message).into();
        self
    }

    /// Attaches the underlying cause, which is meant for the log.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.source = Some(Arc::from(source.into()));
        self
    }

    /// Attaches a `CamelCase` reason for the policy's status condition. Use this if the category
    /// alone does not say what to fix.
    #[must_use]
    pub const fn with_reason(mut self, reason: &'static str) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Overrides the outcome, for example because an earlier try of the same call may have taken
    /// effect.
    #[must_use]
    pub const fn with_outcome(mut self, outcome: CallOutcome) -> Self {
        self.outcome = outcome;
        self
    }

    /// Returns the reason that was set with [`BackendError::with_reason`].
    pub const fn reason(&self) -> Option<&'static str> {
        self.reason
    }

    /// Returns when the recovery pause is expected to end, if the call failed because of one.
    pub const fn recovers_at(&self) -> Option<Instant> {
        self.recovers_at
    }

    /// Returns the kind of failure.
    pub const fn category(&self) -> ErrorCategory {
        self.category
    }

    /// Returns whether the call may have taken effect.
    pub const fn outcome(&self) -> CallOutcome {
        self.outcome
    }

    /// Returns how soon the call is worth retrying, which depends on the category.
    pub const fn retry_advice(&self) -> RetryAdvice {
        match self.category {
            ErrorCategory::Config | ErrorCategory::Tls | ErrorCategory::Unsafe => {
                RetryAdvice::Rarely
            }
            ErrorCategory::Timeout
            | ErrorCategory::Connection
            | ErrorCategory::Unavailable
            | ErrorCategory::Full
            | ErrorCategory::Protocol => RetryAdvice::Backoff,
        }
    }
}

impl fmt::Display for BackendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for BackendError {
    // Return the cause itself instead of its `Arc`, so that callers can downcast it.
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.source.as_deref()?)
    }
}

impl ErrorCategory {
    /// All categories, for initializing metric labels and generating documentation.
    pub const ALL: [Self; 8] = [
        Self::Timeout,
        Self::Connection,
        Self::Unavailable,
        Self::Full,
        Self::Config,
        Self::Tls,
        Self::Unsafe,
        Self::Protocol,
    ];

    /// Returns the category's metric label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Connection => "connection",
            Self::Unavailable => "unavailable",
            Self::Full => "full",
            Self::Config => "config",
            Self::Tls => "tls",
            Self::Unsafe => "unsafe",
            Self::Protocol => "protocol",
        }
    }
}
