//! Errors of backend calls, and whether a retry can help.

use std::{borrow::Cow, error::Error as StdError, fmt, sync::Arc};

/// A backend call that failed.
#[derive(Clone, Debug)]
pub struct BackendError {
    category: ErrorCategory,
    outcome: CallOutcome,
    reason: Option<&'static str>,
    message: Cow<'static, str>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The kind of failure. It is a metric label, and the problem `code` follows from it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ErrorCategory {
    /// No answer before the timeout.
    Timeout,
    /// No connection, or it broke.
    Connection,
    /// The server is reachable but cannot serve now: it is loading, failing over, busy, read-only or out of
    /// connections.
    Unavailable,
    /// The server is out of memory or disk space, or at a limit.
    Full,
    /// Credentials, permissions or other settings are wrong: only a change of the configuration helps.
    Config,
    /// The TLS handshake failed: a certificate is expired, names a different host or comes from an unknown authority.
    Tls,
    /// The server's configuration makes locks unsafe.
    Unsafe,
    /// The server's answer could not be parsed.
    Protocol,
}

/// Whether a failed call may have taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum CallOutcome {
    /// It did not, and cannot later.
    NotApplied,
    /// It may have, or may still do so later.
    Unknown,
}

/// Whether a retry can help.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RetryAdvice {
    /// Yes, after a backoff.
    Backoff,
    /// Only after a change of the configuration or the server: ask again rarely.
    Rarely,
}

impl BackendError {
    /// A failure. The message is shown to callers and operators. It names the server and the remedy, never a secret.
    pub fn new(
        category: ErrorCategory,
        outcome: CallOutcome,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            category,
            outcome,
            reason: None,
            message: message.into(),
            source: None,
        }
    }

    /// A failure of a call that had no effect, and cannot have one later.
    pub fn not_applied(category: ErrorCategory, message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(category, CallOutcome::NotApplied, message)
    }

    /// A failure without an answer: the outcome is unknown.
    pub fn timeout() -> Self {
        Self::new(
            ErrorCategory::Timeout,
            CallOutcome::Unknown,
            "the backend did not answer in time",
        )
    }

    /// Adds the cause, which is for the log.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.source = Some(Arc::from(source.into()));
        self
    }

    /// Adds a condition's reason in `CamelCase`, for failures whose category does not say what to change.
    #[must_use]
    pub const fn with_reason(mut self, reason: &'static str) -> Self {
        self.reason = Some(reason);
        self
    }

    /// The same with another outcome, where an earlier try of the same call may have had its effect.
    #[must_use]
    pub const fn with_outcome(mut self, outcome: CallOutcome) -> Self {
        self.outcome = outcome;
        self
    }

    /// The condition's reason, if one was given.
    pub const fn reason(&self) -> Option<&'static str> {
        self.reason
    }

    /// The kind of failure.
    pub const fn category(&self) -> ErrorCategory {
        self.category
    }

    /// Whether the call may have taken effect.
    pub const fn outcome(&self) -> CallOutcome {
        self.outcome
    }

    /// Whether a retry can help.
    pub const fn retry(&self) -> RetryAdvice {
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
    // The cause itself and not its `Arc`, because drivers downcast it.
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.source.as_deref()?)
    }
}

impl ErrorCategory {
    /// All categories, for label sets and documents.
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

    /// The category as metrics name it.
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
