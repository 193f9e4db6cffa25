//! The set of leases that one hold serves.
//!
//! A shared hold can serve thousands of leases, so no operation but [`ActiveLeases::iter`] visits
//! them all.

use std::collections::{BTreeMap, BTreeSet};

use super::leases::ActiveLease;
use crate::{
    lease::{LeaseRef, LossReason},
    time::{Instant, Ttl},
};

/// The leases of one hold, which all have its mode. There can be more than one only in shared mode.
#[derive(Clone, Debug, Default)]
pub(super) struct ActiveLeases {
    leases: Vec<ActiveLease>,
    /// Exists from the second lease until none is left. Nearly every hold has a single lease, which
    /// is smaller than an index.
    index: Option<Box<LeaseIndex>>,
}

/// The leases in each order that the slot needs.
#[derive(Clone, Debug, Default)]
struct LeaseIndex {
    /// The position of each lease in [`ActiveLeases::leases`].
    positions: BTreeMap<LeaseRef, usize>,
    by_end: BTreeSet<(Instant, LeaseRef)>,
    by_ttl: BTreeSet<(Ttl, LeaseRef)>,
    /// Orphans come last.
    by_liveness: BTreeSet<(bool, LeaseRef)>,
}

impl LeaseIndex {
    fn insert(&mut self, lease: &ActiveLease, position: usize) {
        self.positions.insert(lease.id, position);
        self.by_end.insert((lease.ends_at(), lease.id));
        self.by_ttl.insert((lease.ttl, lease.id));
        self.by_liveness.insert((lease.is_orphaned(), lease.id));
    }

    /// Removes a lease, which must be unchanged since it was inserted.
    fn remove(&mut self, lease: &ActiveLease) {
        self.positions.remove(&lease.id);
        self.by_end.remove(&(lease.ends_at(), lease.id));
        self.by_ttl.remove(&(lease.ttl, lease.id));
        self.by_liveness.remove(&(lease.is_orphaned(), lease.id));
    }
}

impl ActiveLeases {
    pub(super) fn push(&mut self, lease: ActiveLease) {
        if let (None, Some(first)) = (&self.index, self.leases.first()) {
            self.index.insert(Box::default()).insert(first, 0);
        }
        if let Some(index) = &mut self.index {
            index.insert(&lease, self.leases.len());
        }

        // A vector would make room for four.
        if self.leases.capacity() == 0 {
            self.leases.reserve_exact(1);
        }
        self.leases.push(lease);
    }

    fn position(&self, id: LeaseRef) -> Option<usize> {
        match &self.index {
            Some(index) => index.positions.get(&id).copied(),
            None => (self.leases.first()?.id == id).then_some(0),
        }
    }

    pub(super) fn get(&self, id: LeaseRef) -> Option<&ActiveLease> {
        self.leases.get(self.position(id)?)
    }

    /// Applies `change` to a lease, and returns its result. Returns `None` if the lease is unknown.
    pub(super) fn update<T>(
        &mut self,
        id: LeaseRef,
        change: impl FnOnce(&mut ActiveLease) -> T,
    ) -> Option<T> {
        let position = self.position(id)?;
        let lease = &mut self.leases[position];
        let Some(index) = &mut self.index else {
            return Some(change(lease));
        };

        index.remove(lease);
        let result = change(lease);
        index.insert(lease, position);
        Some(result)
    }

    pub(super) fn remove(&mut self, id: LeaseRef) -> Option<ActiveLease> {
        let position = self.position(id)?;
        let removed = self.leases.swap_remove(position);

        if self.leases.is_empty() {
            self.index = None;
        }
        if let Some(index) = &mut self.index {
            index.remove(&removed);
            if let Some(moved) = self.leases.get(position) {
                index.positions.insert(moved.id, position);
            }
        }
        Some(removed)
    }

    /// Removes and returns the lease that ends first, with the reason, if it has ended by `now`.
    pub(super) fn pop_ended(&mut self, now: Instant) -> Option<(ActiveLease, LossReason)> {
        let first = self.first_to_end()?;
        let reason = first.end_reason(now)?;
        Some((self.remove(first.id)?, reason))
    }

    pub(super) fn pop(&mut self) -> Option<ActiveLease> {
        self.remove(self.leases.last()?.id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ActiveLease> + Clone {
        self.leases.iter()
    }

    /// Returns the lease that `pick` takes from the index, or else the only one.
    fn select(&self, pick: impl FnOnce(&LeaseIndex) -> Option<LeaseRef>) -> Option<&ActiveLease> {
        match &self.index {
            Some(index) => self.get(pick(index)?),
            None => self.leases.first(),
        }
    }

    fn first_to_end(&self) -> Option<&ActiveLease> {
        self.select(|index| index.by_end.first().map(|(_, id)| *id))
    }

    /// Returns when the first lease will end, assuming that the hold lasts that long.
    pub(super) fn next_end(&self) -> Option<Instant> {
        self.first_to_end().map(ActiveLease::ends_at)
    }

    /// Returns when the last lease will end, assuming that the hold lasts that long.
    pub(super) fn last_end(&self) -> Option<Instant> {
        let last = self.select(|index| index.by_end.last().map(|(_, id)| *id));
        last.map(ActiveLease::ends_at)
    }

    pub(super) fn longest_ttl(&self) -> Option<Ttl> {
        let longest = self.select(|index| index.by_ttl.last().map(|(_, id)| *id));
        longest.map(|lease| lease.ttl)
    }

    /// Returns the oldest lease whose owner is alive, or else the oldest orphan.
    pub(super) fn representative(&self) -> Option<&ActiveLease> {
        self.select(|index| index.by_liveness.first().map(|(_, id)| *id))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }
}
