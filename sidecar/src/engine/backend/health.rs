//! The health of a backend, as determined by its supervisor.

use std::fmt;

use pawl_crds::conditions::reasons;
use pawl_lock::{
    BackendError, Instant,
    backend::{ErrorCategory, Finding},
};

/// What the health checks of a backend have found.
#[derive(Debug)]
pub(crate) struct HealthRecord {
    pub(crate) latest: BackendHealth,
    /// Whether hints worked at the last check that did not fail. True before the first one.
    ///
    /// Among other things, hints tell this sidecar that another one is waiting for a key that it
    /// retains. They do not work through a connection pooler, or without permission to publish and
    /// subscribe.
    pub(crate) delivers_hints: bool,
    /// The error for all requests, if the last check that did not fail found that not even the
    /// existing holds may serve new leases. The backend cannot refuse those, as they need no call.
    pub(crate) refusal: Option<BackendError>,
}

impl Default for HealthRecord {
    fn default() -> Self {
        Self {
            latest: BackendHealth::Unknown,
            delivers_hints: true,
            refusal: None,
        }
    }
}

impl HealthRecord {
    /// Stores the result of a check, and returns the previous one.
    pub(crate) fn update(&mut self, health: BackendHealth) -> BackendHealth {
        if let BackendHealth::Ready(findings) | BackendHealth::Unsafe(findings) = &health {
            let no_hint_reasons = [reasons::HINTS_FORBIDDEN, reasons::POOLER_DETECTED];
            self.delivers_hints = !findings
                .iter()
                .any(|it| no_hint_reasons.contains(&it.reason));

            let finding = findings.iter().find(|finding| finding.distrusts_holds);
            self.refusal = finding.map(|finding| {
                BackendError::not_applied(ErrorCategory::Unsafe, finding.message.clone())
                    .with_reason(finding.reason)
            });
        }
        std::mem::replace(&mut self.latest, health)
    }
}

/// The result of a backend's last health check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum BackendHealth {
    /// The backend has not been checked yet.
    #[default]
    Unknown,
    /// The backend responds, and none of the findings is fatal.
    Ready(Vec<Finding>),
    /// The backend responds, but a fatal finding prevents it from granting locks.
    Unsafe(Vec<Finding>),
    /// The health check failed.
    Down {
        reason: &'static str,
        message: String,
    },
}

impl BackendHealth {
    /// Classifies the result of a health check.
    pub(crate) fn from_check(result: Result<Vec<Finding>, BackendError>) -> Self {
        match result {
            Ok(findings) if findings.iter().any(|finding| finding.is_fatal) => {
                Self::Unsafe(findings)
            }
            Ok(findings) => Self::Ready(findings),
            Err(error) => Self::Down {
                reason: error
                    .reason()
                    .unwrap_or_else(|| default_reason(error.category())),
                message: error.to_string(),
            },
        }
    }

    /// Returns whether the backend can grant locks, or `None` before the first check.
    pub(crate) const fn is_ready(&self) -> Option<bool> {
        match self {
            Self::Unknown => None,
            Self::Ready(_) => Some(true),
            Self::Unsafe(_) | Self::Down { .. } => Some(false),
        }
    }

    /// Returns the reason for the `BackendReady` condition.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Unknown => reasons::UNKNOWN,
            Self::Ready(_) => reasons::CONNECTED,
            // A problem that somebody has to fix comes before a pause that ends by itself.
            Self::Unsafe(findings) => findings
                .iter()
                .filter(|finding| finding.is_fatal)
                .min_by_key(|finding| finding.recovers_at)
                .map_or(reasons::UNKNOWN, |finding| finding.reason),
            Self::Down { reason, .. } => reason,
        }
    }

    /// Returns when the backend's recovery pause is expected to end, if it is in one.
    pub(crate) fn recovers_at(&self) -> Option<Instant> {
        let mut findings = self.findings().iter();
        findings.find_map(|finding| finding.recovers_at)
    }

    /// Returns all findings of the check, including those that are not fatal.
    pub(crate) fn findings(&self) -> &[Finding] {
        match self {
            Self::Ready(findings) | Self::Unsafe(findings) => findings,
            Self::Unknown | Self::Down { .. } => &[],
        }
    }
}

/// Returns the condition reason for an error that does not specify one.
const fn default_reason(category: ErrorCategory) -> &'static str {
    match category {
        ErrorCategory::Timeout | ErrorCategory::Connection | ErrorCategory::Unavailable => {
            reasons::UNREACHABLE
        }
        ErrorCategory::Full => reasons::BACKEND_FULL,
        ErrorCategory::Config => reasons::AUTH_FAILED,
        ErrorCategory::Tls => reasons::TLS_FAILED,
        ErrorCategory::Unsafe => reasons::REPLICAS_UNCONFIRMED,
        ErrorCategory::Protocol => reasons::UNEXPECTED_RESPONSE,
    }
}

/// Formats the message of the `BackendReady` condition.
impl fmt::Display for BackendHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("the backend has not been contacted yet"),
            Self::Ready(_) => f.write_str("the backend is responding"),
            Self::Unsafe(findings) => {
                let fatal = findings.iter().filter(|finding| finding.is_fatal);
                let messages: Vec<&str> = fatal.map(|finding| &*finding.message).collect();
                f.write_str(&messages.join("; "))
            }
            Self::Down { message, .. } => f.write_str(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_that_cannot_be_parsed_is_not_blamed_on_the_version() {
        let error = BackendError::not_applied(ErrorCategory::Protocol, "unexpected response");
        let health = BackendHealth::from_check(Err(error));
        assert_eq!(health.reason(), "UnexpectedResponse");
    }
}
