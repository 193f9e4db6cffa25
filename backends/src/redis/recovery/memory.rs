//! What a sidecar remembers of the recovery records, so that it can tell when one was lost.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_lock::{Instant, Ttl};

/// How long an epoch is remembered without a check. No hold outlasts this time. An older sidecar
/// lets a record expire after `keepTokens`, which is longer, so that is never taken for a loss.
const RETENTION: Duration = Duration::from_mins(90);

/// The policy's ttl, and the latest epoch of each record. The nodes of a Cluster share it, because
/// a failover takes a record to another address.
pub(in crate::redis) struct RecoveryMemory {
    policy_ttl: Mutex<Ttl>,
    /// By the number in the record's name.
    epochs: Mutex<HashMap<u32, Arc<Epoch>>>,
}

/// A time in which the server has lost no hold.
pub(super) struct Epoch {
    /// When it began, in milliseconds on the server's clock.
    pub(super) id: u64,
    state: Mutex<EpochState>,
}

/// What a sidecar knows of the holds from an epoch.
#[derive(Clone, Copy, Default)]
pub(super) struct EpochState {
    /// The longest ttl that any sidecar has used recently.
    pub(super) longest_ttl: Duration,
    /// When the last of this sidecar's holds expires, even if it has been released.
    pub(super) holds_end: Instant,
    checked_at: Instant,
}

impl RecoveryMemory {
    pub(in crate::redis) fn new(policy_ttl: Ttl) -> Self {
        Self {
            policy_ttl: Mutex::new(policy_ttl),
            epochs: Mutex::default(),
        }
    }

    pub(super) fn policy_ttl(&self) -> Duration {
        self.policy_ttl.lock().as_duration()
    }

    pub(in crate::redis) fn set_policy_ttl(&self, ttl: Ttl) {
        *self.policy_ttl.lock() = ttl;
    }

    /// Returns the id and the state of the epoch that a record last had.
    pub(super) fn recall(&self, number: u32, now: Instant) -> Option<(u64, EpochState)> {
        let mut epochs = self.epochs.lock();
        epochs.retain(|_, epoch| now.saturating_since(epoch.state().checked_at) < RETENTION);
        epochs.get(&number).map(|epoch| (epoch.id, epoch.state()))
    }

    /// Stores what a check has read from a record, and returns the record's epoch.
    pub(super) fn remember(
        &self,
        number: u32,
        id: u64,
        longest_ttl: Duration,
        now: Instant,
    ) -> Arc<Epoch> {
        let mut epochs = self.epochs.lock();
        let epoch = match epochs.remove(&number) {
            Some(known) if known.id == id => known,
            // The server may lose its record again before the holds of the last epoch have ended.
            last => {
                let state = Mutex::new(last.map_or_default(|last| last.state()));
                Arc::new(Epoch { id, state })
            }
        };

        let mut state = epoch.state.lock();
        state.longest_ttl = longest_ttl;
        state.checked_at = now;
        drop(state);

        epochs.insert(number, Arc::clone(&epoch));
        epoch
    }

    /// Returns how long any of this sidecar's holds may still last.
    pub(super) fn holds_left(&self, now: Instant) -> Duration {
        let epochs = self.epochs.lock();
        let ends = epochs.values().map(|epoch| epoch.state().holds_end);
        ends.max().unwrap_or(now).saturating_since(now)
    }
}

impl Epoch {
    fn state(&self) -> EpochState {
        *self.state.lock()
    }

    /// Records that this sidecar may rely on a hold until `end`.
    pub(super) fn record_hold(&self, end: Instant) {
        let mut state = self.state.lock();
        state.holds_end = state.holds_end.max(end);
    }
}
