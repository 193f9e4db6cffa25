//! The engine's errors. Each one carries everything needed to build the response to the caller.

use std::{sync::Arc, time::Duration};

use pawl_crds::conditions::reasons;
use pawl_lock::{
    BackendError, FencingToken, Key, LossReason, Occurrence, PolicyName,
    backend::{BusyReason, RetryAdvice},
    breaks::ReportedLease,
    mark::{BURST_WINDOW, LastSuccess, MAX_OCCURRENCES},
    permit::PermitCount,
};

use super::HolderInfo;

/// The error returned by the operations of the engine.
#[derive(Clone, Debug, thiserror::Error)]
pub enum EngineError {
    /// No policy has this name. A policy becomes unknown as soon as its file is removed, even
    /// though its leases remain valid.
    #[error("this sidecar has no policy named {name:?}")]
    UnknownPolicy {
        /// The name that the caller requested.
        name: String,
        /// The names of the existing policies, sorted, and at most [`super::MAX_LISTED`].
        known: Vec<PolicyName>,
    },
    /// The caller used `-` to select the only policy, but there is not exactly one.
    #[error("\"-\" requires exactly one policy, but this sidecar has {}", known.len())]
    AmbiguousPolicy {
        /// The names of the existing policies, sorted, and at most [`super::MAX_LISTED`].
        known: Vec<PolicyName>,
    },
    /// The policy cannot be served because its file or its backend's configuration is invalid.
    /// Retries fail until that is fixed.
    #[error("the policy {policy} {}", describe_refusal(reason, message))]
    PolicyRefused {
        /// The name of the refused policy.
        policy: PolicyName,
        /// The reason for the status condition, in `CamelCase`, such as `SecretMissing`.
        reason: &'static str,
        /// A sentence that describes the problem and how to fix it. It contains no secrets.
        message: String,
    },
    /// The policy's backend has changed, and the leases on the old one are being drained. No new
    /// lease is granted until the drain is complete.
    #[error("the policy {policy} is switching to another backend")]
    PolicyDraining {
        /// The name of the draining policy.
        policy: PolicyName,
    },
    /// A field of the request has a value that is not allowed.
    #[error("{field} {problem}")]
    Invalid {
        /// The name of the field in the HTTP API.
        field: &'static str,
        /// Why the value was rejected.
        problem: FieldError,
    },
    /// The policy does not allow this key.
    #[error("the policy {policy} does not allow the key {key}; it allows {}", allowed.join(", "))]
    KeyNotAllowed {
        /// The name of the policy that rejected the key.
        policy: PolicyName,
        /// The rejected key.
        key: Key,
        /// The key patterns that the policy allows.
        allowed: Vec<String>,
    },
    /// A lease was to be broken, but no lease holds the key.
    #[error("did not break a lease: no lease holds the key {key}")]
    NoLease {
        /// The requested key.
        key: Key,
    },
    /// A lease was to be broken, but the key is held with another token, or with one that may have
    /// been granted after the request.
    #[error("{}", describe_other_lease(key, *token, leases))]
    OtherLease {
        /// The requested key.
        key: Key,
        /// The requested token.
        token: FencingToken,
        /// The leases that another sidecar has reported instead.
        leases: Vec<ReportedLease>,
        /// How many further leases there are.
        omitted: usize,
    },
    /// A lease of another sidecar was to be broken, but its hold ended without a response.
    #[error("{}", describe_end_before_break(key, *has_expired))]
    EndedBeforeBreak {
        /// The requested key.
        key: Key,
        /// Whether the hold expired, instead of being released.
        has_expired: bool,
    },
    /// Another sidecar keeps its hold, but has not responded to a request to break a lease.
    #[error(
        "the sidecar that holds {key} did not react within the lease's ttl; it may still break \
         the lease, so look at the key before you repeat the request"
    )]
    BreakUnanswered {
        /// The requested key.
        key: Key,
    },
    /// The key was still busy when the caller's wait time ran out, or the caller skips a held key.
    #[error(
        "{}the key {key} {}",
        describe_busy_permits(*permits),
        describe_busy_key(*reason, holder.as_deref())
    )]
    Held {
        /// The key that could not be acquired.
        key: Key,
        /// Why it was not granted. A recovery pause is a [`Self::Backend`] error instead.
        reason: BusyReason,
        /// The holder that conflicts with the request, if there is one. It has a token only if it
        /// is a lease of this sidecar.
        holder: Option<Box<HolderInfo>>,
        /// The longest delay that is worth waiting before a retry, if known.
        retry_after: Option<Duration>,
        /// The number of permits, if the caller asked for one. The other fields then describe the
        /// permit that is most likely to become free.
        permits: Option<PermitCount>,
    },
    /// The key's mark lists the occurrence of the `once` run.
    #[error(
        "the occurrence {occurrence:?} of {key} is already done; use a new occurrence to run again"
    )]
    Done {
        /// The key, which names the job.
        key: Key,
        /// The name of the run.
        occurrence: Occurrence,
        /// The details of the run that succeeded. The mark has them only for its newest run.
        run: Option<LastSuccess>,
    },
    /// The run has no `keep`, and the key's mark is a burst, from which it would drop a recent run.
    #[error(
        "did not start the run: the key {key} remembers only {MAX_OCCURRENCES} occurrences, and \
         all of them ran within {} minutes, so it refuses new ones for a day; give each item, such \
         as a tenant or a day of a backfill, a key of its own, under which it runs anew, or if all \
         runs may repeat, as they do when a loop over more than {MAX_OCCURRENCES} items starts \
         again, set keep",
        BURST_WINDOW.as_secs() / 60
    )]
    TooManyOccurrences {
        /// The key, which names the job.
        key: Key,
        /// How long the mark remains a burst.
        retry_after: Duration,
    },
    /// The backend did not remove a mark, because it did not have the hold that was acquired for
    /// that purpose. Some nodes of a Redlock backend may have removed it.
    #[error("the lock on {key} was lost before its mark was removed; retry the request")]
    NotForgotten {
        /// The key whose mark was to be removed.
        key: Key,
    },
    /// The caller combined the shared mode with `once` or `minHold`, which need an exclusive lease.
    #[error("once and minHold require exclusive mode; remove the mode field")]
    NotExclusive,
    /// The caller tried to mark a run as done with a lease that was not acquired through `once`.
    #[error("done=true requires a lease from /v1/once; release this lease without it")]
    NotOnce,
    /// A limit of the policy or of the sidecar has been reached.
    #[error("reached the {} limit of {max}", limit.as_str())]
    LimitReached {
        /// Which limit was reached.
        limit: LimitKind,
        /// The value of the limit.
        max: usize,
        /// How long the caller should wait before it retries.
        retry_after: Duration,
    },
    /// New work is refused, because it would endanger the policy's leases or wait too long.
    #[error("{cause}")]
    Overloaded {
        /// What cannot keep up.
        cause: OverloadCause,
        /// How long the caller should wait before it retries.
        retry_after: Duration,
    },
    /// A backend call failed. If its outcome is [`pawl_lock::backend::CallOutcome::Unknown`], the
    /// engine undoes any effect of the call in the background.
    #[error("{}{error}", error.recovers_at().map_or_default(|_| describe_pause(*retry_after)))]
    Backend {
        /// The error of the failed call.
        error: Arc<BackendError>,
        /// How long the caller should wait before it retries.
        retry_after: Duration,
    },
    /// A key was lost before the lease reached its caller, typically while the acquire was waiting
    /// for other keys. All keys are released.
    #[error("the key {key} was lost ({}) before the grant could be sent", reason.as_str())]
    LostWhileAcquiring {
        /// The key that was lost.
        key: Key,
        /// Why the key was lost.
        reason: LossReason,
        /// How long the caller should wait before it retries.
        retry_after: Duration,
    },
    /// The sidecar is shutting down.
    #[error("the sidecar is shutting down")]
    Draining,
    /// No lease has this id, or it ended too long ago to be remembered.
    #[error(
        "this sidecar has no lease with this id: the sidecar has restarted, the lease ended long ago, or the id is wrong"
    )]
    UnknownLease,
    /// The lease was lost and cannot become valid again.
    #[error("the lease was lost: {}", reason.as_str())]
    Lost {
        /// Why the lease was lost.
        reason: LossReason,
        /// The error of its last renewal, if it expired after that had failed.
        cause: Option<Arc<BackendError>>,
    },
    /// The lease has already been released and cannot become valid again.
    #[error("the lease has already been released")]
    Released,
    /// A renewal failed at the backend. The lease remains valid until its current deadline.
    #[error("{error}; the lease remains valid until its deadline")]
    NotRenewed {
        /// The error of the failed renewal.
        error: Arc<BackendError>,
        /// How long the caller should wait before it retries.
        retry_after: Duration,
    },
}

fn describe_other_lease(key: &Key, token: FencingToken, leases: &[ReportedLease]) -> String {
    let cause = if leases.iter().any(|lease| lease.token == token) {
        "may have been granted after the request"
    } else {
        "is no longer held"
    };
    format!(
        "did not break the lease: {key} {cause} with token {}",
        token.get()
    )
}

fn describe_end_before_break(key: &Key, has_expired: bool) -> String {
    if has_expired {
        format!("the sidecar that held {key} did not react, and its lease has expired")
    } else {
        format!("the lease on {key} has ended before its sidecar confirmed the break")
    }
}

/// Why new work is refused. Each message has the remedy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OverloadCause {
    /// More calls are queued than the server completes in time.
    #[error(
        "rejecting new requests because the backend cannot keep up with them; send fewer, or \
         check its load and the network"
    )]
    SaturatedServer,
    /// Renewals are falling behind, and the server takes this long for one.
    #[error(
        "rejecting new requests because the backend takes {} to renew a lease; check its load \
         and replication, or raise lease.ttl",
        pawl_lock::duration::display(*.0)
    )]
    SlowRenewals(Duration),
    /// Renewals are falling behind, although the server responds quickly.
    #[error(
        "the sidecar cannot keep up with renewing its leases; give it more CPU, raise lease.ttl, \
         or hold fewer keys"
    )]
    Sidecar,
}

/// Returns the start of the message for a refused permit, or nothing for an ordinary lock.
fn describe_busy_permits(permits: Option<PermitCount>) -> String {
    match permits.map(PermitCount::get) {
        Some(count @ 2..) => format!("none of the {count} permits is free: "),
        _ => String::new(),
    }
}

/// Completes the sentence "The key K …".
fn describe_busy_key(reason: BusyReason, holder: Option<&HolderInfo>) -> String {
    let owner = holder.map_or_else(|| "another owner".into(), HolderInfo::name);
    match reason {
        BusyReason::Held => format!("is held by {owner}"),
        BusyReason::Overdue => format!("is still locked by {owner}, which appears to be dead"),
        BusyReason::LockDelay => {
            "was lost by its holder, and stays locked until lease.lockDelay has passed".into()
        }
        BusyReason::MinHold => {
            format!("was released by {owner}, but stays locked until its minHold has passed")
        }
        BusyReason::Reserved => "is reserved for an earlier waiter or a former holder".into(),
        BusyReason::Contended => "has several contenders, and none has a majority".into(),
        BusyReason::Recovering => "is unavailable while the backend recovers".into(),
    }
}

/// Returns the start of a message about a recovery pause of which this much is left.
pub(super) fn describe_pause(remaining: Duration) -> String {
    format!(
        "locks resume in {}: ",
        pawl_lock::duration::display_rounded_up(remaining)
    )
}

/// The reason why the value of a request field is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FieldError {
    /// The duration is shorter than allowed.
    #[error("is shorter than {}", pawl_lock::duration::display(*min))]
    TooShort {
        /// The shortest allowed duration.
        min: Duration,
    },
    /// The duration is longer than allowed.
    #[error("is longer than {}", pawl_lock::duration::display(*max))]
    TooLong {
        /// The longest allowed duration.
        max: Duration,
    },
    /// The duration is longer than the policy allows.
    #[error("exceeds the policy's {limit} ({})", pawl_lock::duration::display(*max))]
    AbovePolicyLimit {
        /// The longest allowed duration.
        max: Duration,
        /// The field of the policy that sets it, such as `lease.maxTtl`.
        limit: &'static str,
    },
    /// A `once` run without an occurrence lacks `keep`, or exceeds the limit for such runs.
    #[error("is required if no occurrence is given, and must then be at most {max_days} days")]
    KeepWithoutOccurrence {
        /// The longest allowed duration, in days.
        max_days: u64,
    },
    /// The list of keys is empty.
    #[error("is empty")]
    Empty,
    /// The list contains too many keys.
    #[error("has more than {max} entries")]
    TooMany {
        /// The maximum number of keys.
        max: usize,
    },
    /// The list contains the same key twice.
    #[error("contains a duplicate key")]
    Duplicate,
    /// The field cannot be used with another part of the request.
    #[error("cannot be combined with {other}")]
    Conflict {
        /// That part, as the caller would name it.
        other: &'static str,
    },
    /// The key leaves no room for the suffixes of its permits.
    #[error("requires a key of at most 249 bytes, because it adds a suffix such as ~q12")]
    KeyTooLong,
}

/// Identifies the limit that a request ran into.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LimitKind {
    /// The policy's `keys.maxHeld`, which counts the keys that this sidecar holds or waits for.
    MaxHeld,
    /// The policy's `keys.maxWaiters`.
    MaxWaiters,
    /// The sidecar's limit on keys across all policies.
    Keys,
    /// The sidecar's limit on leases across all policies.
    Leases,
    /// The sidecar's limit on waiters across all policies.
    Waiters,
    /// The limit on concurrent renewals of one lease.
    Renewals,
    /// The limit on backend calls of one kind, if the backend cannot keep up with their queue.
    Calls,
}

impl LimitKind {
    /// Returns the name of the limit in responses and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::MaxHeld => "max_held",
            Self::MaxWaiters => "max_waiters",
            Self::Keys => "keys",
            Self::Leases => "leases",
            Self::Waiters => "waiters",
            Self::Renewals => "renewals",
            Self::Calls => "calls",
        }
    }
}

/// The retry delay suggested to a caller that reached a limit other than [`LimitKind::Renewals`],
/// or lost a key while waiting for others.
pub(super) const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Says why a policy is not served. The operator's withdrawal takes the place of the policy's file,
/// but is no fault.
fn describe_refusal(reason: &str, message: &str) -> String {
    if reason == reasons::HELD_BACK {
        "is moving, and grants locks again once the leases at its old location have ended".into()
    } else {
        format!("was rejected ({reason}): {message}")
    }
}

impl EngineError {
    pub(super) const fn limit_reached(limit: LimitKind, max: usize) -> Self {
        Self::LimitReached {
            limit,
            max,
            retry_after: DEFAULT_RETRY_AFTER,
        }
    }

    /// Returns whether an acquire was refused by a backend that works: the key is busy, or the
    /// backend is in its recovery pause.
    pub(super) fn is_busy(&self) -> bool {
        match self {
            Self::Backend { error, .. } => error.recovers_at().is_some(),
            other => matches!(other, Self::Held { .. }),
        }
    }

    pub(super) const fn overloaded(cause: OverloadCause) -> Self {
        Self::Overloaded {
            cause,
            retry_after: DEFAULT_RETRY_AFTER,
        }
    }

    /// Returns whether a backend call has failed in a way that a retry may overcome.
    pub(super) fn is_transient_backend_error(&self) -> bool {
        matches!(self, Self::Backend { error, .. } if error.retry_advice() == RetryAdvice::Backoff)
    }

    /// Returns the value of the metric label `result` for an acquire that failed with this error.
    pub fn result_label(&self) -> &'static str {
        match self {
            Self::UnknownPolicy { .. } | Self::AmbiguousPolicy { .. } => "unknown_policy",
            Self::PolicyRefused { .. } => "refused",
            Self::Held { .. } => "held",
            Self::Done { .. } => "done",
            Self::LimitReached { .. } | Self::Overloaded { .. } => "limit",
            Self::Backend { .. } | Self::LostWhileAcquiring { .. } => "backend",
            Self::PolicyDraining { .. } | Self::Draining => "draining",
            _ => "invalid",
        }
    }
}
