//! The arguments of an acquire.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::MAX_DURATION;
use crate::error::Error;
use crate::lease::OuterLease;

/// The policy name that stands for the sidecar's only policy.
pub(crate) const ONLY_POLICY: &str = "-";

/// The arguments of an acquire. An option that is `None` has its default.
#[derive(Debug, Clone, Default)]
pub(crate) struct AcquireRequest {
    pub(crate) kind: AcquireKind,
    pub(crate) policy: String,
    /// The keys in the caller's order, without duplicates.
    pub(crate) keys: Vec<String>,
    pub(crate) wait: Wait,
    pub(crate) skip_if_held: bool,
    pub(crate) timeout: Option<Duration>,
    pub(crate) is_shared: bool,
    /// The lease that a re-entrant acquire may share.
    pub(crate) outer: Option<OuterLease>,
    pub(crate) permits: Option<u32>,
    /// Has no effect in the test double.
    pub(crate) renew_by_client: bool,
    pub(crate) owner: Option<String>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) min_hold: Option<Duration>,
    pub(crate) margin: Option<Duration>,
    pub(crate) occurrence: Option<String>,
    pub(crate) keep: Option<Duration>,
    pub(crate) on_queued: Option<QueueCallback>,
}

/// What an acquire is for. That of a leader is a plain lock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum AcquireKind {
    #[default]
    Lock,
    Try,
    Once,
}

/// How long an acquire waits for a busy key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Wait {
    #[default]
    Unlimited,
    For(Duration),
    /// Only while the holder seems to have died, which the sidecar decides.
    ForDeadHolder,
}

/// Receives the caller's position in the queue.
#[derive(Clone)]
pub(crate) struct QueueCallback(pub(crate) Arc<dyn Fn(u64) + Send + Sync>);

impl fmt::Debug for QueueCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QueueCallback")
    }
}

impl AcquireRequest {
    pub(crate) fn is_try(&self) -> bool {
        self.kind == AcquireKind::Try
    }

    pub(crate) fn is_once(&self) -> bool {
        self.kind == AcquireKind::Once
    }

    /// Validates what the sidecar cannot validate, because it would not reach it intact.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        if self.keys.is_empty() {
            let detail = "the list of keys is empty; pass at least one key";
            return Err(Error::invalid("invalid_key", detail));
        }
        if self.outer.is_some() && self.permits.is_some() {
            let detail = "reentrant excludes permits; remove one of them";
            return Err(Error::invalid("invalid_field", detail));
        }

        for (name, duration) in [
            ("ttl", self.ttl),
            ("max_hold", self.max_hold),
            ("min_hold", self.min_hold),
            ("timeout", self.timeout),
            ("keep", self.keep),
        ] {
            if let Some(duration) = duration.filter(|duration| *duration > MAX_DURATION) {
                let detail =
                    format!("{name} is {duration:?}, but must be at most {MAX_DURATION:?}");
                return Err(Error::invalid("invalid_field", detail));
            }
        }
        Ok(())
    }
}

/// Returns the key that the sidecar gives a permit.
pub(crate) fn permit_key(key: &str, permit: u32) -> String {
    match permit {
        0 => key.to_owned(),
        _ => format!("{key}~{permit}"),
    }
}
