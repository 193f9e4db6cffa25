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

pub mod judge;

/// An event in a history, with its time and origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Entry {
    /// When the event was recorded, in microseconds since the start of the round.
    pub at: u64,
    /// The index of the sidecar that the event was observed at.
    pub sidecar: usize,
    /// The number of the acquire that the event belongs to, or `u32::MAX` if it belongs to none.
    pub lease: u32,
    /// What happened. In JSON, its fields appear next to those of the entry.
    #[serde(flatten)]
    pub what: What,
}

/// Something that a worker observed or the nemesis did. In JSON, the field `f` names the variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "f", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum What {
    /// A worker sends an acquire.
    #[serde(rename = "ask")]
    Ask {
        /// The keys, which are granted all together or not at all.
        keys: Vec<String>,
        /// Whether the keys are requested in shared mode.
        is_shared: bool,
        /// Whether this is a poller's try-lock. Only pollers use its key.
        is_try: bool,
        /// Whether the sidecar renews the lease.
        is_renewed: bool,
    },
    /// The acquire was granted.
    Granted {
        /// The fencing token of each key.
        tokens: Vec<(String, u64)>,
        /// The expiry that the grant reported.
        #[serde(rename = "told")]
        told: Told,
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
    Told(Told),
    /// The worker wrote to a key's resource, which either applied the write or rejected its token
    /// as stale.
    Write {
        /// The key that protects the resource.
        key: String,
        /// The fencing token that was sent with the write.
        token: u64,
        /// The value that the worker had read.
        read: i64,
        /// The value that the worker wrote.
        value: i64,
        /// Whether the resource accepted the write.
        is_applied: bool,
    },
    /// The worker will never release the lease or refer to it again, but relies on it until the
    /// reported expiry.
    #[serde(rename = "leave")]
    Leave,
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
    Ended,
    /// A key could not be acquired in time after the last fault.
    Stuck {
        /// The key that stayed unavailable.
        key: String,
        /// The response or error of the last attempt.
        #[serde(rename = "answer")]
        answer: String,
    },
    /// A fault is over. The entry's time is the end of the fault.
    Fault {
        /// The name of the injected fault, or [`BUSY_MACHINE_FAULT`].
        name: String,
        /// When the fault began.
        began: u64,
        /// The affected sidecar, or `None` if the fault affects all of them.
        #[serde(rename = "only")]
        only: Option<usize>,
        /// Whether leases must survive the fault.
        is_harmless: bool,
    },
    /// A sidecar exited unexpectedly.
    Died {
        /// The last lines of the sidecar's log, newest first.
        #[serde(rename = "last")]
        last: String,
    },
    /// The nemesis deleted a key from the servers, so the lock's guarantees no longer apply to that
    /// key.
    #[serde(rename = "forgotten")]
    Forgotten {
        /// The deleted key.
        key: String,
    },
}

/// The time until which a worker may rely on a lease, in the two forms that a response reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Told {
    /// The expiry according to the formula in `docs/api.md`: the worker's time before it sent the
    /// request, plus `waitedMs` and `expiresInMs`.
    #[serde(rename = "until")]
    pub until: u64,
    /// The response's `validUntil`, converted from wall time to the history's clock.
    #[serde(rename = "valid")]
    pub valid: u64,
}

impl What {
    /// Returns the event's `type` in Jepsen's terms.
    fn kind(&self) -> &'static str {
        match self {
            Self::Ask { .. } | Self::Release => "invoke",
            Self::Refused { .. }
            | Self::Stuck { .. }
            | Self::Died { .. }
            | Self::Write {
                is_applied: false, ..
            } => "fail",
            Self::Unknown => "unknown",
            Self::Leave | Self::Fault { .. } | Self::Forgotten { .. } => "info",
            Self::Granted { .. }
            | Self::Told(_)
            | Self::Write { .. }
            | Self::Released
            | Self::Lost { .. }
            | Self::Ended => "ok",
        }
    }
}

/// Serializes a history as JSON lines, one for each entry.
pub fn to_json_lines(history: &[Entry]) -> String {
    let mut lines = String::new();
    for entry in history {
        let mut line = serde_json::to_value(entry).unwrap_or(Value::Null);
        line["type"] = json!(entry.what.kind());
        // Writing to a string does not fail.
        let _ = writeln!(lines, "{line}");
    }
    lines
}

/// Counts of the events in a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Acquires that were sent.
    pub asked: u32,
    /// Acquires that were granted.
    pub granted: u32,
    /// Acquires that got no response, or were refused for another reason than a held key.
    pub failed: u32,
    /// Leases whose holder learned of their loss.
    pub deposed: u32,
    /// Writes that a resource accepted.
    pub applied: u32,
    /// Late writes that a resource rejected because of their token.
    pub refused: u32,
    /// Faults that were injected.
    pub faults: u32,
    /// Times that the machine was too busy to meet deadlines.
    pub busy: u32,
}

/// The fault name under which a stall of the machine is recorded. This fault is observed, not
/// injected.
pub const BUSY: &str = "BusyMachine";
/// The HTTP status of an acquire that is refused because the key is held.
const HELD: u16 = 423;

/// Counts the events in a history.
pub fn tally(history: &[Entry]) -> Tally {
    let mut tally = Tally::default();
    for entry in history {
        let count = match &entry.what {
            What::Ask { .. } => &mut tally.asked,
            What::Granted { .. } => &mut tally.granted,
            What::Refused { status, .. } if *status == HELD => continue,
            What::Refused { .. } | What::Unknown => &mut tally.failed,
            What::Lost { .. } => &mut tally.deposed,
            What::Write {
                is_applied: true, ..
            } => &mut tally.applied,
            What::Write { .. } => &mut tally.refused,
            What::Fault { name, .. } if name == BUSY => &mut tally.busy,
            What::Fault { .. } => &mut tally.faults,
            _ => continue,
        };
        *count += 1;
    }
    tally
}
