//! The table of leases that applications hold, with their pending renewals.

use std::{
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use pawl_kit::clock::WallTime;
use pawl_lock::{
    BackendError, Deadline, HoldId, Instant, Occurrence, Owner, Ttl,
    lease::{LockMode, RenewMode},
    slot::{RenewId, RenewRefusal},
};
use tokio::sync::{oneshot, watch};

use super::{
    ended::{EndedLeases, LeaseEnd},
    history::{History, LeaseHistory},
};
use crate::engine::{
    EngineError, IdMap, LeaseEvent, LeaseId, LimitKind,
    backend::PolicyBackend,
    slots::leased_keys::{LeasedKey, LeasedKeys},
};

/// The maximum number of concurrent renewals of one lease. Each of them covers every key of the
/// lease.
const MAX_RENEWALS: usize = 64;

/// The retry delay suggested to a caller that exceeds [`MAX_RENEWALS`].
const RENEWAL_RETRY_AFTER: Duration = Duration::from_millis(500);

/// A lease that an application holds.
#[derive(Debug)]
pub(crate) struct ActiveLease {
    pub(crate) backend: Rc<PolicyBackend>,
    pub(crate) owner: Owner,
    pub(crate) role: LeaseRole,
    pub(crate) mode: LockMode,
    pub(crate) renew: RenewMode,
    pub(crate) ttl: Ttl,
    /// The time of the grant on the boot clock.
    pub(crate) granted_instant: Instant,
    /// The time of the grant on the wall clock.
    pub(crate) granted_at: WallTime,
    /// When the last request referred to the lease, or else when it was granted.
    pub(crate) last_call_at: Instant,
    pub(crate) keys: LeasedKeys,
    /// The connections that the grant was written to, except those that were reset.
    pub(crate) connections: Vec<Weak<()>>,
    /// Whether the owner is known to have read the grant.
    pub(crate) is_acknowledged: bool,
    /// The number of open streams that prove that the owner is alive.
    pub(crate) attached_streams: u32,
    /// Each pending renewal of one key holds a clone of this `Rc`, so its reference count limits
    /// the renewals. Created by the first renewal.
    pub(crate) renewal_counter: Option<Rc<()>>,
    /// Sends events to the subscribers. Created by the first subscription.
    pub(crate) events: Option<watch::Sender<Option<LeaseEvent>>>,
    /// What to add to the mark when the run is done. Set only for the lease of a
    /// [`once`](crate::engine::runs::once) run.
    pub(crate) mark: Option<Box<PendingMark>>,
    pub(crate) history: LeaseHistory,
}

/// What a lease was granted for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeaseRole {
    /// It is the result of an ordinary acquire, or of `once`.
    Lock,
    /// It is the permit with this number.
    Permit(u8),
    /// It is the result of one step of the acquire of a
    /// [permit](crate::engine::permits). No application knows of it, so it is left out
    /// of the metrics of leases and the history.
    Step,
    /// It is the step that holds the gate of a semaphore. Lists of leases leave it out too.
    Gate,
}

impl LeaseRole {
    /// Returns whether this is only one step of a caller's acquire.
    pub(crate) const fn is_step(self) -> bool {
        matches!(self, Self::Step | Self::Gate)
    }
}

/// What the lease of a `once` run adds to its key's mark if the run succeeds.
#[derive(Clone, Debug)]
pub(crate) struct PendingMark {
    /// The sealed hold that serves the lease.
    pub(crate) hold: HoldId,
    pub(crate) occurrence: Occurrence,
    pub(crate) keep: Duration,
    /// Whether the owner has reported that the run has succeeded.
    pub(crate) is_requested: bool,
}

impl ActiveLease {
    /// Returns whether the owner is known to be alive. That is the case if the lease has an
    /// attached stream, or was granted on a connection that is still open.
    pub(crate) fn is_owner_alive(&self) -> bool {
        let is_open = |connection: &Weak<()>| connection.strong_count() > 0;
        self.attached_streams > 0 || self.connections.iter().any(is_open)
    }

    /// Publishes the final event. No other event can follow, because the sender is dropped with the
    /// lease.
    fn publish_end(&self, end: LeaseEnd) {
        if let Some(events) = &self.events {
            events.send_replace(Some(match end {
                LeaseEnd::Lost(reason) => LeaseEvent::Lost { reason },
                _ => LeaseEvent::Released,
            }));
        }
    }
}

/// The result of renewing one key of a lease.
pub(crate) type RenewResult = Result<Deadline, RenewRefusal>;

/// All leases of the engine, with the renewals that are waiting for a result from a slot.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    active: IdMap<LeaseId, ActiveLease>,
    pub(crate) ended: EndedLeases,
    pub(crate) history: History,
    /// The pending renewals, each with the channel to its caller and a clone of
    /// [`ActiveLease::renewal_counter`].
    renewals: IdMap<RenewId, (oneshot::Sender<RenewResult>, Rc<()>)>,
    last_renew_id: u64,
    /// How often [`Self::values`] was called.
    #[cfg(test)]
    pub(crate) scans: std::cell::Cell<usize>,
}

impl LeaseTable {
    pub(crate) fn len(&self) -> usize {
        self.active.len()
    }

    pub(crate) fn contains(&self, id: &LeaseId) -> bool {
        self.active.contains_key(id)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &ActiveLease> {
        #[cfg(test)]
        self.scans.update(|count| count + 1);
        self.active.values()
    }

    /// Returns an active lease, or an error that says how the lease ended.
    pub(crate) fn get(&self, id: &LeaseId) -> Result<&ActiveLease, EngineError> {
        self.active.get(id).ok_or_else(|| self.ended.error_for(id))
    }

    /// Like [`Self::get`], but returns a mutable reference.
    pub(crate) fn get_mut(&mut self, id: &LeaseId) -> Result<&mut ActiveLease, EngineError> {
        self.active
            .get_mut(id)
            .ok_or_else(|| self.ended.error_for(id))
    }

    pub(crate) fn insert(&mut self, id: LeaseId, lease: ActiveLease) {
        self.active.insert(id, lease);
    }

    /// Records the start of an active lease in the history, if the lease meets `condition`.
    pub(crate) fn record_start(
        &mut self,
        now: Instant,
        id: &LeaseId,
        condition: impl FnOnce(&ActiveLease) -> bool,
    ) {
        if let Some(lease) = self.active.get_mut(id)
            && condition(lease)
        {
            self.history.record_start(now, lease);
        }
    }

    /// Removes a lease, records how it ended, notifies its subscribers and updates the metrics. The
    /// caller is responsible for notifying the lease's slots. `cause` is the error behind a loss.
    pub(crate) fn close(
        &mut self,
        now: Instant,
        id: &LeaseId,
        end: LeaseEnd,
        cause: Option<Arc<BackendError>>,
    ) -> Result<ActiveLease, EngineError> {
        let lease = self
            .active
            .remove(id)
            .ok_or_else(|| self.ended.error_for(id))?;
        self.ended.add(now, *id, end);
        if let Some(cause) = cause {
            self.ended.set_cause(*id, cause);
        }
        lease.publish_end(end);
        if lease.role.is_step() {
            return Ok(lease);
        }

        self.history.record_end(now, &lease, end);
        if let LeaseEnd::Lost(reason) = end {
            lease.backend.shared.metrics.record_loss(reason);
        }

        let held_for = now.saturating_since(lease.granted_instant);
        lease.backend.shared.metrics.record_lease_end(held_for);

        Ok(lease)
    }

    /// Registers a renewal for every key of a lease, and calls `send_to_slot` for each. Returns one
    /// receiver for each key. A renewal counts towards [`MAX_RENEWALS`] until
    /// [`Self::finish_renewal`] delivers its result.
    pub(crate) fn begin_renewals(
        &mut self,
        id: &LeaseId,
        mut send_to_slot: impl FnMut(&LeasedKey, RenewId),
    ) -> Result<Vec<oneshot::Receiver<RenewResult>>, EngineError> {
        let lease = self
            .active
            .get_mut(id)
            .ok_or_else(|| self.ended.error_for(id))?;
        let keys = lease.keys.as_slice();
        let counter = lease.renewal_counter.get_or_insert_default();

        if Rc::strong_count(counter) > MAX_RENEWALS * keys.len() {
            return Err(EngineError::LimitReached {
                limit: LimitKind::Renewals,
                max: MAX_RENEWALS,
                retry_after: RENEWAL_RETRY_AFTER,
            });
        }

        let begin_renewal = |leased| {
            self.last_renew_id += 1;
            let renew_id = RenewId(self.last_renew_id);
            let (sender, receiver) = oneshot::channel();
            self.renewals.insert(renew_id, (sender, Rc::clone(counter)));
            send_to_slot(leased, renew_id);
            receiver
        };
        Ok(keys.iter().map(begin_renewal).collect())
    }

    /// Allocates an id for a renewal that no caller waits for.
    pub(crate) fn next_renew_id(&mut self) -> RenewId {
        self.last_renew_id += 1;
        RenewId(self.last_renew_id)
    }

    /// Sends the result of a renewal to its caller, if it has one.
    pub(crate) fn finish_renewal(&mut self, id: RenewId, result: RenewResult) {
        if let Some((caller, _)) = self.renewals.remove(&id) {
            // Sending fails if the caller is gone, which does not undo the renewal.
            let _ = caller.send(result);
        }
    }

    /// Returns the capacity of each collection, for tests that check for leaks. For `ended`, it
    /// returns the length instead.
    #[cfg(test)]
    pub(crate) fn capacities(&self) -> Vec<usize> {
        vec![
            self.active.capacity(),
            self.ended.len(),
            self.renewals.capacity(),
        ]
    }
}
