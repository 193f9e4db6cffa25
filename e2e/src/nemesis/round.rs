//! The state that the workers of a round share: a clock, the resources that the locks protect, and
//! the history.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_fixtures::evidence;
use pawl_kit::clock::Clock;
use pawl_lock::Instant;
use serde_json::Value;
use tokio::{sync::watch, time::timeout};

use crate::history::{
    BUSY_MACHINE_FAULT, FaultCost, HistoryEntry, HistoryEvent, NO_LEASE, ReportedExpiry,
    to_json_lines,
};

/// The resource that a key protects.
#[derive(Default)]
struct ProtectedResource {
    counter: i64,
    /// The highest fencing token that the resource has seen.
    highest_token: u64,
}

/// A lease that its holder never releases or refers to again, but relies on until the reported
/// expiry.
#[derive(Clone, Debug)]
pub(super) struct LeakedLease {
    pub(super) sidecar: usize,
    pub(super) keys: Vec<String>,
    /// The latest reported expiry, in microseconds since the start of the round.
    pub(super) expiry: u64,
}

/// A handle to the shared state of one round. It is cheap to clone.
#[derive(Clone)]
pub(super) struct RoundContext(Arc<RoundState>);

struct RoundState {
    clock: Clock,
    start: Instant,
    next_lease: AtomicU32,
    /// Whether the workers must not start new operations.
    are_workers_paused: AtomicBool,
    history: Mutex<Vec<HistoryEntry>>,
    resources: Mutex<BTreeMap<String, ProtectedResource>>,
    leaked: Mutex<Vec<LeakedLease>>,
    /// Whether the resources reject writes with stale tokens.
    fencing_enabled: bool,
}

impl RoundContext {
    pub(super) fn new(fencing_enabled: bool) -> Self {
        let clock = Clock::system();
        Self(Arc::new(RoundState {
            start: clock.now(),
            clock,
            next_lease: AtomicU32::new(0),
            are_workers_paused: AtomicBool::new(false),
            history: Mutex::default(),
            resources: Mutex::default(),
            leaked: Mutex::default(),
            fencing_enabled,
        }))
    }

    /// Records a fault whenever a timer fires so late that the machine may be too busy for sidecars
    /// to meet their deadlines. Runs until `stop` is set.
    pub(super) async fn record_stalls(self, mut stop: watch::Receiver<bool>) {
        const CHECK_INTERVAL: Duration = Duration::from_millis(50);
        const MAX_DELAY_US: u64 = 100_000;

        loop {
            let began = self.now();
            if timeout(CHECK_INTERVAL, stop.wait_for(|stop| *stop))
                .await
                .is_ok()
            {
                return;
            }

            if self.now() > began + to_micros(CHECK_INTERVAL) + MAX_DELAY_US {
                let event = HistoryEvent::Fault {
                    name: BUSY_MACHINE_FAULT.to_owned(),
                    began,
                    affected_sidecar: None,
                    cost: FaultCost::Leases,
                };
                self.record(0, NO_LEASE, event);
            }
        }
    }

    /// Returns the microseconds since the start of the round.
    pub(super) fn now(&self) -> u64 {
        self.time_of(self.0.clock.now())
    }

    /// Converts an instant to microseconds since the start of the round.
    pub(super) fn time_of(&self, instant: Instant) -> u64 {
        to_micros(instant.saturating_since(self.0.start))
    }

    /// Allocates the number that identifies an acquire, and its lease, in the history.
    pub(super) fn next_lease_number(&self) -> u32 {
        self.0.next_lease.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn set_workers_paused(&self, is_paused: bool) {
        self.0
            .are_workers_paused
            .store(is_paused, Ordering::Relaxed);
    }

    pub(super) fn are_workers_paused(&self) -> bool {
        self.0.are_workers_paused.load(Ordering::Relaxed)
    }

    /// Appends an event to the history.
    pub(super) fn record(&self, sidecar: usize, lease: u32, event: HistoryEvent) {
        let mut history = self.0.history.lock();
        // Read the time while holding the mutex, so that the entries are in chronological order.
        history.push(HistoryEntry {
            at: self.now(),
            sidecar,
            lease,
            event,
        });
    }

    pub(super) fn history(&self) -> Vec<HistoryEntry> {
        self.0.history.lock().clone()
    }

    /// Returns a guard that writes the history to `name.jsonl`.
    pub(super) fn history_writer(&self, name: &str) -> HistoryWriter {
        HistoryWriter {
            context: self.clone(),
            name: name.to_owned(),
        }
    }

    /// Extracts the expiry from the response to a request that was sent at `sent_at`.
    pub(super) fn expiry_from_response(
        &self,
        sent_at: u64,
        response: &Value,
    ) -> Option<ReportedExpiry> {
        let millis = |name: &str| response[name].as_u64();
        let valid_for_ms = millis("expiresInMs")? + millis("waitedMs").unwrap_or(0);

        Some(ReportedExpiry {
            from_expires_in: sent_at + valid_for_ms * 1000,
            valid_until: self.parse_valid_until(response)?,
        })
    }

    /// Extracts the expiry from a stream event. Only `validUntil` is used, because the event may
    /// have been delayed.
    pub(super) fn expiry_from_event(&self, event: &Value) -> Option<ReportedExpiry> {
        let valid_until = self.parse_valid_until(event)?;
        Some(ReportedExpiry {
            from_expires_in: valid_until,
            valid_until,
        })
    }

    /// Converts the `validUntil` of a response or event from wall time to the round's clock.
    fn parse_valid_until(&self, body: &Value) -> Option<u64> {
        let valid_until: jiff::Timestamp = body["validUntil"].as_str()?.parse().ok()?;

        // Read both clocks within a millisecond. Retry if the thread was descheduled in between.
        loop {
            let now = self.now();
            let wall_ms = self.0.clock.wall().unix_millis();
            if self.now() <= now + 1000 {
                return now.checked_add_signed((valid_until.as_millisecond() - wall_ms) * 1000);
            }
        }
    }

    /// Reads a key's counter. The resource remembers the token, so that it rejects a late write
    /// that arrives between a newer holder's read and write.
    pub(super) fn read(&self, key: &str, token: u64) -> i64 {
        let mut resources = self.0.resources.lock();
        let resource = resources.entry(key.to_owned()).or_default();
        if self.0.fencing_enabled {
            resource.highest_token = token.max(resource.highest_token);
        }
        resource.counter
    }

    /// Sets a key's counter to `value_read + 1` unless the token is stale, and records the write.
    /// The check and the write are atomic, like a conditional `UPDATE` in a database.
    pub(super) fn write(&self, sidecar: usize, lease: u32, key: &str, token: u64, value_read: i64) {
        let mut resources = self.0.resources.lock();
        let resource = resources.entry(key.to_owned()).or_default();

        let is_applied = !self.0.fencing_enabled || token >= resource.highest_token;
        if is_applied {
            resource.counter = value_read + 1;
            resource.highest_token = token.max(resource.highest_token);
        }

        let event = HistoryEvent::Write {
            key: key.to_owned(),
            token,
            value_read,
            value: value_read + 1,
            is_applied,
        };
        self.record(sidecar, lease, event);
    }

    /// Records that a worker has leaked a lease, and relies on it until `expiry`.
    pub(super) fn record_leak(&self, sidecar: usize, lease: u32, keys: Vec<String>, expiry: u64) {
        self.record(sidecar, lease, HistoryEvent::Leak);
        self.0.leaked.lock().push(LeakedLease {
            sidecar,
            keys,
            expiry,
        });
    }

    /// Returns the most recently leaked lease that matches `predicate`.
    pub(super) fn find_leaked(
        &self,
        predicate: impl Fn(&LeakedLease) -> bool,
    ) -> Option<LeakedLease> {
        let leaked = self.0.leaked.lock();
        leaked
            .iter()
            .rev()
            .find(|leaked| predicate(leaked))
            .cloned()
    }

    /// Returns every key that was requested, granted or not, and those of the permits.
    pub(super) fn keys(&self) -> BTreeSet<String> {
        let mut all: BTreeSet<String> = self.0.resources.lock().keys().cloned().collect();
        for entry in self.0.history.lock().iter() {
            if let HistoryEvent::Acquire { keys, .. } = &entry.event {
                all.extend(keys.iter().cloned());
            }
        }
        all
    }
}

/// Writes a round's history to the thread's [`evidence`] when it is dropped, so that a panic cannot
/// lose the history.
pub(super) struct HistoryWriter {
    context: RoundContext,
    name: String,
}

impl Drop for HistoryWriter {
    fn drop(&mut self) {
        let Some(dir) = evidence::directory() else {
            return;
        };

        let path = dir.join(format!("{}.jsonl", self.name));
        if let Err(error) = fs::write(&path, to_json_lines(&self.context.history())) {
            eprintln!("{} cannot be written: {error}", path.display());
        }
    }
}

pub(super) fn to_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
