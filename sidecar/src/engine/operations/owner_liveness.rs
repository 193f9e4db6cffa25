//! Signs of an owner's life besides its calls: the connection that the grant was answered on, and the process that the
//! lease is bound to.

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

/// A caller's connection: open for as long as this value lives.
#[derive(Debug, Default)]
pub struct Connected(Rc<()>);

impl Engine {
    /// Notes that the grant of a lease was written to this connection.
    pub fn delivered(&self, id: &LeaseId, connection: &Connected) {
        if let Ok(lease) = self.state().leases.get_mut(id) {
            let connection = Rc::downgrade(&connection.0);
            let has_ended = |known: &Weak<()>| known.strong_count() == 0;
            // A connection that ended without a reset had no unread answer.
            lease.is_known |= lease.connections.iter().any(has_ended);
            lease
                .connections
                .retain(|known| !has_ended(known) && !known.ptr_eq(&connection));
            lease.connections.push(connection);
        }
    }

    /// Notes that a call named the lease, so that its owner has read the grant.
    pub fn named(&self, id: &LeaseId) {
        if let Ok(lease) = self.state().leases.get_mut(id) {
            lease.is_known = true;
        }
    }

    /// Notes that a connection was reset before its caller had read the grant. If that happened to all connections with
    /// the grant, the owner has probably died: an auto-renewed lease then ends after its ttl, unless there is a sign of the
    /// owner's life. Does nothing if the lease has ended.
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

    /// Notes that no process that may own a lease has run since before `since`. An auto-renewed lease that no call has named
    /// since then ends after its ttl, unless a call names it or its stream, its connection or its process is still there.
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

    /// Notes how long the owner of a lease needs to stop after `lost`. Does nothing if the lease has ended.
    pub fn extend_notice(&self, id: &LeaseId, notice: Duration) {
        let state = &mut *self.state();
        if let Ok(lease) = state.leases.get(id) {
            state
                .slots
                .change(&lease.keys, |slot, lease| slot.extend_notice(lease, notice));
        }
    }

    /// Releases a lease as soon as `gone` is ready, unless the lease ends before. Until then its owner counts as alive.
    ///
    /// # Errors
    /// [`EngineError::UnknownLease`], [`EngineError::Lost`], [`EngineError::Released`].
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
    /// The slots with a lease whose owner is known to live.
    pub(crate) fn slots_of_living_owners(&self) -> HashSet<SlotId> {
        let alive = self
            .leases
            .values()
            .filter(|lease| lease.has_living_owner());
        let keys = alive.flat_map(|lease| lease.keys.as_slice());
        keys.map(|leased| leased.slot).collect()
    }

    /// Releases the leases whose processes ended.
    pub(crate) fn release_bound(&mut self, cx: &mut Context<'_>, now: Instant) {
        while let Poll::Ready(Some(orphan)) = self.bound.poll_next_unpin(cx) {
            if let Some(id) = orphan {
                self.give_up(now, &id);
            }
        }
    }
}
