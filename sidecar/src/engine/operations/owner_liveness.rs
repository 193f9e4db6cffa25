//! Tracks whether the owner of a lease is alive, based on the connections that the grant was
//! written to and the process that the lease is bound to.

use std::{
    collections::HashSet,
    future::Future,
    rc::{Rc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    StreamExt,
    future::{Either, select},
};
use pawl_lock::{
    Instant,
    slot::{Slot, SlotEvent},
};

use crate::engine::{Engine, EngineError, LeaseId, SlotId, state::EngineState};

/// Represents a caller's connection. The engine considers the connection open until this value is
/// dropped.
#[derive(Debug, Default)]
pub struct Connected(Rc<()>);

impl Engine {
    /// Records that the grant of a lease was written to `connection`.
    pub fn delivered(&self, id: &LeaseId, connection: &Connected) {
        if let Ok(lease) = self.state().leases.get_mut(id) {
            let connection = Rc::downgrade(&connection.0);
            let has_ended = |known: &Weak<()>| known.strong_count() == 0;

            // A connection that closed without a reset had no unread data, so the owner has read
            // the grant.
            lease.is_known |= lease.connections.iter().any(has_ended);
            lease
                .connections
                .retain(|known| !has_ended(known) && !known.ptr_eq(&connection));
            lease.connections.push(connection);
        }
    }

    /// Records that a request referred to the lease, which proves that the owner has read the
    /// grant.
    pub fn named(&self, id: &LeaseId) {
        if let Ok(lease) = self.state().leases.get_mut(id) {
            lease.is_known = true;
        }
    }

    /// Records that a connection was reset before the caller had read the grant. Does nothing if
    /// the lease has ended.
    ///
    /// If this has happened to every connection that carried the grant, the owner has probably
    /// died. An auto-renewed lease then expires after its ttl, unless there is new owner activity.
    pub fn disconnected(&self, id: &LeaseId, connection: &Connected) {
        let now = self.clock().now();
        let mut state = self.state();
        let Ok(lease) = state.leases.get_mut(id) else {
            return;
        };

        let connection = Rc::downgrade(&connection.0);
        lease.connections.retain(|known| !known.ptr_eq(&connection));

        if lease.connections.is_empty()
            && !lease.is_known
            && state
                .for_keys(id, |lease| SlotEvent::Orphaned { lease, since: now })
                .is_ok()
        {
            state.settle(now);
        }
    }

    /// Records that the application has restarted, so that none of its processes started before
    /// `since`.
    ///
    /// An auto-renewed lease that no request has used since then expires after its ttl. This does
    /// not apply if a request uses it in time, or if it still has an open stream, an open
    /// connection or a running process.
    pub fn owners_began(&self, since: Instant) {
        let now = self.clock().now();
        let mut state = self.state();

        let leases = state.leases.values();
        let orphans = leases.filter(|lease| !lease.has_living_owner());
        let orphans: Vec<_> = orphans.flat_map(|lease| lease.keys.ids()).collect();

        for (slot, lease) in orphans {
            state.slots.push(slot, SlotEvent::Orphaned { lease, since });
        }
        state.settle(now);
    }

    /// Records how long the owner of a lease needs to stop its work after receiving `lost`. Does
    /// nothing if the lease has ended.
    pub fn extend_notice(&self, id: &LeaseId, notice: Duration) {
        let state = &mut *self.state();
        if let Ok(lease) = state.leases.get(id) {
            state
                .slots
                .change(&lease.keys, |slot, lease| slot.extend_notice(lease, notice));
        }
    }

    /// Binds a lease to its owner's process, and releases the lease as soon as `exited` resolves.
    /// Until then, the owner is considered alive.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::get_lease`].
    pub fn release_when(
        &self,
        id: &LeaseId,
        gone: impl Future<Output = ()> + 'static,
    ) -> Result<(), EngineError> {
        let mut changes = self.subscribe(id)?;
        let id = *id;
        let bound = async move {
            let over = async { while changes.next().await.is_some() {} };
            match select(Box::pin(gone), Box::pin(over)).await {
                Either::Left(((), _)) => Some(id),
                Either::Right(((), _)) => None,
            }
        };

        let state = &mut *self.state();
        let lease = state.leases.get_mut(&id)?;
        lease.is_bound = true;
        state.slots.change(&lease.keys, Slot::bind);

        state.bound.push(Box::pin(bound));
        state.bell.engine.wake();
        Ok(())
    }
}

impl EngineState {
    /// Returns the slots that have a lease whose owner is known to be alive.
    pub(crate) fn slots_of_living_owners(&self) -> HashSet<SlotId> {
        let alive = self
            .leases
            .values()
            .filter(|lease| lease.has_living_owner());
        let keys = alive.flat_map(|lease| lease.keys.as_slice());
        keys.map(|leased| leased.slot).collect()
    }

    /// Releases the leases that are bound to a process that has exited.
    pub(crate) fn release_bound(&mut self, cx: &mut Context<'_>, now: Instant) {
        while let Poll::Ready(Some(orphan)) = self.bound.poll_next_unpin(cx) {
            if let Some(id) = orphan {
                self.give_up(now, &id);
            }
        }
    }
}
