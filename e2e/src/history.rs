//! Histories: what applications observed while they used locks under faults.
//!
//! A history is a chronological list of [`HistoryEntry`] values. It is written as JSON lines, in
//! the style of [Jepsen](https://github.com/jepsen-io/jepsen): an operation is invoked, and then
//! completes with `ok` or `fail`, or remains `unknown`. All times are microseconds since the start
//! of the round on the boot clock, which all processes on the machine share.
//!
//! The [`checker`] module finds the violations in a history.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::{Value, json};

pub mod checker;

/// The value of [`HistoryEntry::lease`] for an event that belongs to no acquire.
pub const NO_LEASE: u32 = u32::MAX;

/// An event in a history, with its time and origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HistoryEntry {
    /// When the event was recorded, in microseconds since the start of the round.
    pub at: u64,
    /// The index of the sidecar that the event was observed at. If the event concerns no particular
    /// sidecar, the value has no meaning and may be out of range.
    pub sidecar: usize,
    /// The number of the acquire that the event belongs to, or [`NO_LEASE`] if it belongs to none.
    pub lease: u32,
    /// What happened. In JSON, its fields appear next to those of the entry.
    #[serde(flatten)]
    pub event: HistoryEvent,
}

/// Something that a worker observed or the nemesis did. In JSON, the field `f` names the variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "f", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum HistoryEvent {
    /// A worker sends an acquire.
    #[serde(rename = "ask")]
    Acquire {
        /// The keys, which are granted all together or not at all.
        keys: Vec<String>,
        /// Whether the keys are requested in shared mode.
        is_shared: bool,
        /// Whether this is the try-lock of a poller: a worker that sends only try-locks, for a key
        /// that only pollers use.
        is_try: bool,
        /// Whether the sidecar renews the lease automatically, as opposed to the worker.
        #[serde(rename = "isRenewed")]
        is_auto_renewed: bool,
        /// The occurrence, if this is the acquire of a `once` run.
        #[serde(skip_serializing_if = "Option::is_none")]
        occurrence: Option<String>,
        /// The number of permits, if the acquire is for one of them.
        #[serde(skip_serializing_if = "Option::is_none")]
        permits: Option<u64>,
    },
    /// The acquire was granted.
    Granted {
        /// The fencing token of each key.
        tokens: Vec<(String, u64)>,
        /// The lease's ttl.
        ttl_ms: u64,
        /// The expiry that the grant reported.
        #[serde(rename = "told")]
        expiry: ReportedExpiry,
    },
    /// The grant had much less than half of its ttl left.
    ShortGrant {
        /// The lease's ttl.
        ttl_ms: u64,
        /// The time that was left.
        expires_in_ms: u64,
    },
    /// The grant of a permit had a number that was out of range, or the key of another permit.
    InvalidPermit {
        /// The number and the key in the grant.
        permit: String,
    },
    /// The acquire was refused.
    Refused {
        /// The HTTP status of the response.
        status: u16,
        /// The `code` of the problem document.
        code: String,
    },
    /// No response arrived, so the worker does not rely on the lock.
    Unknown,
    /// A renewal, a `GET` of the lease or a stream event reported an expiry to the worker.
    #[serde(rename = "told")]
    ExpiryReported(ReportedExpiry),
    /// The worker wrote to a key's resource, which either applied the write or rejected its token
    /// as stale.
    Write {
        /// The key that protects the resource.
        key: String,
        /// The fencing token that was sent with the write.
        token: u64,
        /// The value that the worker had read.
        #[serde(rename = "read")]
        value_read: i64,
        /// The value that the worker wrote.
        value: i64,
        /// Whether the resource accepted the write.
        is_applied: bool,
    },
    /// The worker will never release the lease or refer to it again, but relies on it until the
    /// reported expiry.
    #[serde(rename = "leave")]
    Leak,
    /// Somebody other than the worker asks a sidecar to break the lease.
    BreakRequested,
    /// Somebody other than the worker broke the lease. The worker does not know that yet.
    Broken,
    /// The work of a `once` run has succeeded, so the release that follows asks for a mark.
    RunSucceeded,
    /// The worker sends a release, or closes the stream that the lease is bound to.
    Release,
    /// The sidecar confirmed the release.
    Released,
    /// The worker learned that the lease is lost.
    Lost {
        /// The `reason` in the problem document or the `lost` event.
        reason: String,
    },
    /// The stream that the lease is bound to closed or failed.
    #[serde(rename = "ended")]
    StreamClosed,
    /// A key could not be acquired in time after the last fault.
    Stuck {
        /// The key that stayed unavailable.
        key: String,
        /// The response or error of the last attempt.
        #[serde(rename = "answer")]
        last_error: String,
    },
    /// A fault is over. The entry's time is the end of the fault.
    Fault {
        /// The name of the injected fault, or [`BUSY_MACHINE_FAULT`].
        name: String,
        /// When the fault began.
        began: u64,
        /// The affected sidecar, or `None` if the fault affects all of them.
        #[serde(rename = "only")]
        affected_sidecar: Option<usize>,
        /// The most that the fault may cost.
        cost: FaultCost,
    },
    /// A sidecar exited unexpectedly.
    Died {
        /// The last lines of the sidecar's log, newest first.
        #[serde(rename = "last")]
        log_tail: String,
    },
    /// The nemesis deleted a key from the servers, so the lock's guarantees no longer apply to that
    /// key.
    #[serde(rename = "forgotten")]
    KeyDeleted {
        /// The deleted key.
        key: String,
    },
}

/// The most that a fault may cost the callers. Each cost includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum FaultCost {
    /// Leases survive, and free keys are granted as promptly as without the fault.
    Nothing,
    /// Leases survive, but a free key may be granted late, and so be refused to a try-lock.
    Time,
    /// Leases may be lost.
    Leases,
}

/// The time until which a worker may rely on a lease, in the two forms that a response reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ReportedExpiry {
    /// The expiry according to the formula in `docs/api.md`: the worker's time before it sent the
    /// request, plus `waitedMs` and `expiresInMs`.
    #[serde(rename = "until")]
    pub from_expires_in: u64,
    /// The response's `validUntil`, converted from wall time to the history's clock.
    #[serde(rename = "valid")]
    pub valid_until: u64,
}

impl HistoryEvent {
    /// Returns the event's `type` in Jepsen's terms.
    fn jepsen_type(&self) -> &'static str {
        match self {
            Self::Acquire { .. } | Self::Release => "invoke",
            Self::Refused { .. }
            | Self::ShortGrant { .. }
            | Self::InvalidPermit { .. }
            | Self::Stuck { .. }
            | Self::Died { .. }
            | Self::Write {
                is_applied: false, ..
            } => "fail",
            Self::Unknown => "unknown",
            Self::Leak
            | Self::BreakRequested
            | Self::Broken
            | Self::RunSucceeded
            | Self::Fault { .. }
            | Self::KeyDeleted { .. } => "info",
            Self::Granted { .. }
            | Self::ExpiryReported(_)
            | Self::Write { .. }
            | Self::Released
            | Self::Lost { .. }
            | Self::StreamClosed => "ok",
        }
    }
}

/// Serializes a history as JSON lines, one for each entry.
pub fn to_json_lines(history: &[HistoryEntry]) -> String {
    let mut lines = String::new();
    for entry in history {
        let mut line = serde_json::to_value(entry).unwrap_or(Value::Null);
        line["type"] = json!(entry.event.jepsen_type());
        // Writing to a string does not fail.
        let _ = writeln!(lines, "{line}");
    }
    lines
}

/// Counts of the events in a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryStats {
    /// Acquires that were sent.
    pub acquires: u32,
    /// Acquires that were granted.
    pub granted: u32,
    /// Acquires that got no response, or were refused for another reason than a held key or a
    /// finished run.
    pub failed: u32,
    /// `once` runs that were skipped, because their occurrence was already done.
    pub skipped_runs: u32,
    /// Leases whose holder learned of their loss.
    pub lost: u32,
    /// Leases that were broken on request.
    pub broken: u32,
    /// Writes that a resource accepted.
    pub applied_writes: u32,
    /// Late writes that a resource rejected because of their token.
    pub rejected_writes: u32,
    /// Faults that were injected.
    pub faults: u32,
    /// Times that the machine was too busy to meet deadlines.
    pub stalls: u32,
}

/// The fault name under which a stall of the machine is recorded. This fault is observed, not
/// injected.
pub const BUSY_MACHINE_FAULT: &str = "BusyMachine";
/// The HTTP status of an acquire that is refused because the key is held.
const STATUS_LOCKED: u16 = 423;
/// The error code of a `once` run whose occurrence has already succeeded.
const ALREADY_DONE: &str = "already_done";

/// Counts the events in a history.
pub fn count_events(history: &[HistoryEntry]) -> HistoryStats {
    let mut stats = HistoryStats::default();
    for entry in history {
        let count = match &entry.event {
            HistoryEvent::Acquire { .. } => &mut stats.acquires,
            HistoryEvent::Granted { .. } => &mut stats.granted,
            HistoryEvent::Refused { status, .. } if *status == STATUS_LOCKED => continue,
            HistoryEvent::Refused { code, .. } if code == ALREADY_DONE => &mut stats.skipped_runs,
            HistoryEvent::Refused { .. } | HistoryEvent::Unknown => &mut stats.failed,
            HistoryEvent::Lost { .. } => &mut stats.lost,
            HistoryEvent::Broken => &mut stats.broken,
            HistoryEvent::Write {
                is_applied: true, ..
            } => &mut stats.applied_writes,
            HistoryEvent::Write { .. } => &mut stats.rejected_writes,
            HistoryEvent::Fault { name, .. } if name == BUSY_MACHINE_FAULT => &mut stats.stalls,
            HistoryEvent::Fault { .. } => &mut stats.faults,
            _ => continue,
        };
        *count += 1;
    }
    stats
}
