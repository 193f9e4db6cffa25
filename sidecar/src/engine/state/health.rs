//! The health of a backend, as its keeper reports it.

use std::fmt;

use pawl_crds::conditions::reasons;
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, Finding},
};

/// The health of a backend at its last check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum Health {
    /// Not checked yet.
    #[default]
    Unknown,
    /// It answers, and no finding prevents locks.
    Ready(Vec<Finding>),
    /// It answers, but a finding prevents locks.
    Unsafe(Vec<Finding>),
    /// It cannot be used.
    Down {
        reason: &'static str,
        message: String,
    },
}

impl Health {
    /// The health that a check shows.
    pub(crate) fn of(result: Result<Vec<Finding>, BackendError>) -> Self {
        match result {
            Ok(findings) if findings.iter().any(|finding| finding.is_fatal) => {
                Self::Unsafe(findings)
            }
            Ok(findings) => Self::Ready(findings),
            Err(error) => Self::Down {
                reason: error.reason().unwrap_or_else(|| usual(error.category())),
                message: error.to_string(),
            },
        }
    }

    /// Whether the backend grants locks; nothing before the first check.
    pub(crate) const fn is_ready(&self) -> Option<bool> {
        match self {
            Self::Unknown => None,
            Self::Ready(_) => Some(true),
            Self::Unsafe(_) | Self::Down { .. } => Some(false),
        }
    }

    /// The reason of the condition `BackendReady`.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Unknown => reasons::UNKNOWN,
            Self::Ready(_) => reasons::CONNECTED,
            Self::Unsafe(findings) => findings
                .iter()
                .find(|finding| finding.is_fatal)
                .map_or(reasons::UNKNOWN, |finding| finding.reason),
            Self::Down { reason, .. } => reason,
        }
    }

    /// Whether other sidecars can ask this one for a hold that it keeps idle. They cannot through a pooler, or without
    /// the right to publish and subscribe.
    pub(crate) fn can_be_asked(&self) -> bool {
        let silent = [reasons::HINTS_FORBIDDEN, reasons::POOLER_DETECTED];
        !self
            .findings()
            .iter()
            .any(|finding| silent.contains(&finding.reason))
    }

    /// The findings of the check, fatal or not.
    pub(crate) fn findings(&self) -> &[Finding] {
        match self {
            Self::Ready(findings) | Self::Unsafe(findings) => findings,
            Self::Unknown | Self::Down { .. } => &[],
        }
    }
}

/// The reason of an error that has none of its own.
const fn usual(category: ErrorCategory) -> &'static str {
    match category {
        ErrorCategory::Timeout | ErrorCategory::Connection | ErrorCategory::Unavailable => {
            reasons::UNREACHABLE
        }
        ErrorCategory::Full => reasons::BACKEND_FULL,
        ErrorCategory::Config => reasons::AUTH_FAILED,
        ErrorCategory::Tls => reasons::TLS_FAILED,
        ErrorCategory::Unsafe => reasons::REPLICAS_UNCONFIRMED,
        ErrorCategory::Protocol => reasons::VERSION_UNSUPPORTED,
    }
}

/// The message of the condition `BackendReady`.
impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("the backend was not asked yet"),
            Self::Ready(_) => f.write_str("the backend answers"),
            Self::Unsafe(findings) => {
                let fatal = findings.iter().filter(|finding| finding.is_fatal);
                let messages: Vec<&str> = fatal.map(|finding| &*finding.message).collect();
                f.write_str(&messages.join("; "))
            }
            Self::Down { message, .. } => f.write_str(message),
        }
    }
}
