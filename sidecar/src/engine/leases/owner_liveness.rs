//! Tracks whether the owner of a lease is alive, based on the connections that the grant was
//! written to.

use std::{
    rc::{Rc, Weak},
    time::Duration,
};

use pawl_lock::{Instant, slot::SlotEvent};

use crate::engine::{Engine, LeaseId};

/// Represents a caller's connection. The engine considers the connection open until this value is
/// dropped.
#[derive(Debug, Default)]
pub struct ConnectionGuard(Rc<()>);

impl Engine {
    /// Records that the grant of a lease was written to `connection`.
    pub fn record_delivery(&self, id: &LeaseId, connection: &ConnectionGuard) {
        if let Ok(lease) = self.state().leases.get_mut(id) {
            let connection = Rc::downgrade(&connection.0);
            let is_closed = |other: &Weak<()>| other.strong_count() == 0;

            // A connection that closed without a reset had no unread data, so the owner has read
            // the grant.
            lease.is_acknowledged |= lease.connections.iter().any(is_closed);
            lease
                .connections
                .retain(|other| !is_closed(other) && !other.ptr_eq(&connection));
            lease.connections.push(connection);
        }
    }

    /// Records that a request referred to the lease, which proves that the owner has read the
    /// grant.
    pub fn record_acknowledgement(&self, id: &LeaseId) {
        if let Ok(lease) = self.state().leases.get_mut(id) {
            lease.is_acknowledged = true;
            lease.last_call_at = self.clock().now();
        }
    }

    /// Records that a connection was reset before the caller had read the grant. Does nothing if
    /// the lease has ended.
    ///
    /// If this has happened to every connection that carried the grant, the owner has probably
    /// died or given up, and does not know of the lease. An auto-renewed lease then expires after
    /// its ttl unless there is new owner activity.
    pub fn record_connection_reset(&self, id: &LeaseId, connection: &ConnectionGuard) {
        let now = self.clock().now();
        let mut state = self.state();
        let Ok(lease) = state.leases.get_mut(id) else {
            return;
        };

        let connection = Rc::downgrade(&connection.0);
        lease.connections.retain(|other| !other.ptr_eq(&connection));

        if lease.connections.is_empty()
            && !lease.is_acknowledged
            && state
                .push_lease_event(id, |lease| SlotEvent::Orphaned { lease, since: now })
                .is_ok()
        {
            state.settle(now);
        }
    }

    /// Records that the application has restarted, and that its oldest running process started at
    /// `since`.
    ///
    /// An auto-renewed lease that no request has used since then expires after its ttl. This does
    /// not apply if a request uses it in time, or if it still has an open stream or an open
    /// connection.
    pub fn record_owner_restart(&self, since: Instant) {
        let now = self.clock().now();
        let mut state = self.state();

        let leases = state.leases.values();
        let orphans = leases.filter(|lease| !lease.is_owner_alive());
        let orphans: Vec<_> = orphans.flat_map(|lease| lease.keys.ids()).collect();

        for (slot, lease) in orphans {
            state.slots.push(slot, SlotEvent::Orphaned { lease, since });
        }
        state.settle(now);
    }

    /// Records how long the owner of a lease needs to stop its work after receiving `lost`. The
    /// keys stay closed for that long. Does nothing if the lease has ended.
    pub fn extend_notice(&self, id: &LeaseId, notice: Duration) {
        let state = &mut *self.state();
        if let Ok(lease) = state.leases.get(id) {
            state
                .slots
                .update_slots(&lease.keys, |slot, lease| slot.extend_notice(lease, notice));
        }
    }
}
