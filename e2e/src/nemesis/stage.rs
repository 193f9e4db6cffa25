//! The state that the workers of a round share: a clock, the resources that the locks protect, and
//! the history.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::Instant;
use serde_json::Value;
use tokio::{sync::watch, time::timeout};

use crate::history::{BUSY, Entry, Told, What};

/// The protected resource of each key: its counter, and the highest token that it has seen.
type Resources = BTreeMap<String, (i64, u64)>;

/// A lease that its holder never releases or refers to again, but relies on until the reported
/// expiry.
#[derive(Clone, Debug)]
pub(super) struct Left {
    pub(super) sidecar: usize,
    pub(super) keys: Vec<String>,
    /// The latest reported expiry, in microseconds since the start of the round.
    pub(super) until: u64,
}

/// A handle to the shared state of one round. It is cheap to clone.
#[derive(Clone)]
pub(super) struct Stage(Arc<Shared>);

struct Shared {
    clock: Clock,
    start: Instant,
    leases: AtomicU32,
    history: Mutex<Vec<Entry>>,
    resources: Mutex<Resources>,
    left: Mutex<Vec<Left>>,
    /// Whether the resources reject writes with stale tokens.
    are_fenced: bool,
}

impl Stage {
    pub(super) fn new(are_fenced: bool) -> Self {
        let clock = Clock::system();
        Self(Arc::new(Shared {
            start: clock.now(),
            clock,
            leases: AtomicU32::new(0),
            history: Mutex::default(),
            resources: Mutex::default(),
            left: Mutex::default(),
            are_fenced,
        }))
    }

    /// Records a fault whenever a timer fires so late that the machine may be too busy for sidecars
    /// to meet their deadlines. Runs until `stop` is set.
    pub(super) async fn watch_machine(self, mut stop: watch::Receiver<bool>) {
        const BEAT: Duration = Duration::from_millis(50);
        const LATE: u64 = 100_000;

        loop {
            let began = self.now();
            if timeout(BEAT, stop.wait_for(|stop| *stop)).await.is_ok() {
                return;
            }

            if self.now() > began + micros(BEAT) + LATE {
                let what = What::Fault {
                    name: BUSY.to_owned(),
                    began,
                    only: None,
                    is_harmless: false,
                };
                self.note(0, u32::MAX, what);
            }
        }
    }

    /// Returns the microseconds since the start of the round.
    pub(super) fn now(&self) -> u64 {
        micros(self.0.clock.now().saturating_since(self.0.start))
    }

    /// Allocates the number that identifies an acquire, and its lease, in the history.
    pub(super) fn lease(&self) -> u32 {
        self.0.leases.fetch_add(1, Ordering::Relaxed)
    }

    /// Appends an event to the history.
    pub(super) fn note(&self, sidecar: usize, lease: u32, what: What) {
        let mut history = self.0.history.lock();
        // Read the time while holding the mutex, so that the entries are in chronological order.
        history.push(Entry {
            at: self.now(),
            sidecar,
            lease,
            what,
        });
    }

    pub(super) fn history(&self) -> Vec<Entry> {
        self.0.history.lock().clone()
    }

    /// Extracts the expiry from the response to a request that was sent at `sent_at`.
    pub(super) fn validity(&self, before: u64, answer: &Value) -> Option<Told> {
        let millis = |name: &str| answer[name].as_u64();
        let believed = millis("expiresInMs")? + millis("waitedMs").unwrap_or(0);

        Some(Told {
            until: before + believed * 1000,
            valid: self.valid(answer)?,
        })
    }

    /// Extracts the expiry from a stream event. Only `validUntil` is used, because the event may
    /// have been delayed.
    pub(super) fn validity_of_event(&self, event: &Value) -> Option<Told> {
        let valid = self.valid(event)?;
        Some(Told {
            until: valid,
            valid,
        })
    }

    /// Converts the `validUntil` of a response or event from wall time to the round's clock.
    fn valid(&self, answer: &Value) -> Option<u64> {
        let valid: jiff::Timestamp = answer["validUntil"].as_str()?.parse().ok()?;

        // Read both clocks within a millisecond. Retry if the thread was descheduled in between.
        loop {
            let now = self.now();
            let wall = self.0.clock.wall().unix_millis();
            if self.now() <= now + 1000 {
                return now.checked_add_signed((valid.as_millisecond() - wall) * 1000);
            }
        }
    }

    /// Reads a key's counter. The resource remembers the token, so that it rejects a late write
    /// that arrives between a newer holder's read and write.
    pub(super) fn read(&self, key: &str, token: u64) -> i64 {
        let mut resources = self.0.resources.lock();
        let (value, seen) = resources.entry(key.to_owned()).or_default();
        if self.0.are_fenced {
            *seen = token.max(*seen);
        }
        *value
    }

    /// Sets a key's counter to `read + 1` unless the token is stale, and records the write. The
    /// check and the write are atomic, like a conditional `UPDATE` in a database.
    pub(super) fn write(&self, sidecar: usize, lease: u32, key: &str, token: u64, read: i64) {
        let mut resources = self.0.resources.lock();
        let (value, seen) = resources.entry(key.to_owned()).or_default();

        let is_applied = !self.0.are_fenced || token >= *seen;
        if is_applied {
            *value = read + 1;
            *seen = token.max(*seen);
        }

        let what = What::Write {
            key: key.to_owned(),
            token,
            read,
            value: read + 1,
            is_applied,
        };
        self.note(sidecar, lease, what);
    }

    /// Records that a worker has leaked a lease, and relies on it until `expiry`.
    pub(super) fn leave(&self, sidecar: usize, lease: u32, keys: Vec<String>, until: u64) {
        self.note(sidecar, lease, What::Leave);
        self.0.left.lock().push(Left {
            sidecar,
            keys,
            until,
        });
    }

    /// Returns the most recently leaked lease that matches `predicate`.
    pub(super) fn find_left(&self, is_wanted: impl Fn(&Left) -> bool) -> Option<Left> {
        let left = self.0.left.lock();
        left.iter().rev().find(|left| is_wanted(left)).cloned()
    }

    /// Returns every key whose resource has been accessed.
    pub(super) fn keys(&self) -> Vec<String> {
        self.0.resources.lock().keys().cloned().collect()
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
