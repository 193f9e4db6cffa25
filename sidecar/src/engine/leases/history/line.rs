//! One line of the history, and its fields.

use std::time::Duration;

use pawl_kit::clock::WallTime;
use pawl_lock::{FencingToken, Occurrence, Owner, PolicyName, lease::LockMode};
use tracing::{Level, field};

/// The target of all lines, by which a log filter or a query selects them.
pub(super) const TARGET: &str = "pawl::history";

/// What has happened to a lease or a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Outcome {
    Started,
    /// A lease that is not a run has ended without a loss.
    Released,
    Lost,
    Done,
    /// The lease of a run has ended without a loss, and without its mark.
    Failed,
    /// A run did not start, because somebody else does the work or has done it.
    Skipped,
    /// A run did not start for any other reason.
    Refused,
}

impl Outcome {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Released => "released",
            Self::Lost => "lost",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Skipped => "skipped",
            Self::Refused => "refused",
        }
    }

    const fn message(self) -> &'static str {
        match self {
            Self::Started => "a lease has started",
            Self::Released => "a lease was released",
            Self::Lost => "lost a lease",
            Self::Done => "a run is done",
            Self::Failed => "a run has failed",
            Self::Skipped => "a run was skipped",
            Self::Refused => "a run did not start",
        }
    }
}

/// The fields that a line has only if its caller got a lease.
#[derive(Clone, Copy)]
pub(super) struct LeaseFields {
    pub(super) token: FencingToken,
    pub(super) mode: LockMode,
    pub(super) granted_at: WallTime,
    pub(super) held_for: Duration,
}

/// The fields of a line, except for its key.
pub(super) struct HistoryLine<'a> {
    pub(super) outcome: Outcome,
    pub(super) policy: &'a PolicyName,
    pub(super) owner: &'a Owner,
    pub(super) occurrence: Option<&'a Occurrence>,
    /// The number of further keys in the same lease or request.
    pub(super) other_keys: usize,
    pub(super) lease: Option<LeaseFields>,
    /// How long a caller that got no lease has waited.
    pub(super) waited: Option<Duration>,
    pub(super) reason: Option<&'static str>,
    /// Who holds the key, or has done the run, instead of this owner.
    pub(super) holder: Option<(&'a Owner, Option<FencingToken>)>,
    pub(super) backend_error: Option<String>,
}

impl<'a> HistoryLine<'a> {
    pub(super) const fn new(outcome: Outcome, policy: &'a PolicyName, owner: &'a Owner) -> Self {
        Self {
            outcome,
            policy,
            owner,
            occurrence: None,
            other_keys: 0,
            lease: None,
            waited: None,
            reason: None,
            holder: None,
            backend_error: None,
        }
    }

    /// Logs the line. It belongs to no span, so that its key is not exported with a trace.
    pub(super) fn write(&self, key: &str) {
        // The level of an event must be a constant.
        macro_rules! event_at {
            ($level:expr) => {
                tracing::event!(
                    target: TARGET,
                    parent: None,
                    $level,
                    outcome = self.outcome.as_str(),
                    policy = %self.policy,
                    key,
                    other_keys = (self.other_keys > 0).then_some(self.other_keys),
                    occurrence = self.occurrence.map(Occurrence::as_str),
                    owner = self.owner.as_str(),
                    token = self.lease.map(|lease| lease.token.get()),
                    mode = self.lease.map(|lease| lease.mode.as_str()),
                    granted_at = self.lease.map(|lease| field::display(lease.granted_at)),
                    held_for = self.lease.map(|lease| field::debug(lease.held_for)),
                    waited = self.waited.map(field::debug),
                    reason = self.reason,
                    holder = self.holder.map(|(owner, _)| owner.as_str()),
                    holder_token = self.holder.and_then(|(_, token)| token).map(FencingToken::get),
                    backend_error = self.backend_error,
                    "{}",
                    self.outcome.message()
                )
            };
        }

        if self.outcome == Outcome::Lost {
            event_at!(Level::WARN);
        } else {
            event_at!(Level::INFO);
        }
    }
}
