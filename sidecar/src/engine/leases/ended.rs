//! Remembers a bounded number of ended leases, so that their owners can find out how they ended.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use pawl_lock::{BackendError, Instant, LeaseRef, LossReason};

use crate::engine::{EngineError, IdMap, LeaseId, SlotId};

/// How a lease ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeaseEnd {
    Lost(LossReason),
    /// Released by its owner.
    Released,
    /// Released because the stream of its owner has closed.
    Disconnected,
    /// Released before any caller had received it.
    Undelivered,
    /// Released after the backend stored the mark of its `once` run.
    Done,
}

/// The limits for lost leases. Losses are tracked separately from releases, because an owner must
/// learn of a loss no matter how many other leases are released in the meantime.
const LOST_LIMITS: MemoryLimits = MemoryLimits {
    max_entries: 10_000,
    max_age: Duration::from_mins(10),
};

/// The limits for released leases, which are remembered so that a repeated release gets a clear
/// response.
const RELEASED_LIMITS: MemoryLimits = MemoryLimits {
    max_entries: 4_096,
    max_age: Duration::from_mins(1),
};

/// The recently ended leases. Entries that exceed the count or age limit are evicted when another
/// entry is added.
#[derive(Debug, Default)]
pub(crate) struct EndedLeases {
    ends: IdMap<LeaseId, LeaseEnd>,
    /// The keys of the lost or cut off leases that their owners have not released yet.
    lost_keys: IdMap<LeaseId, Vec<(SlotId, LeaseRef)>>,
    /// The error of the last renewal of each lease that expired after a failed one.
    causes: IdMap<LeaseId, Arc<BackendError>>,
    /// The reasons that were given for breaking leases.
    break_notes: IdMap<LeaseId, String>,
    lost: VecDeque<(Instant, LeaseId)>,
    released: VecDeque<(Instant, LeaseId)>,
}

/// How many ended leases of one kind are remembered, and for how long.
#[derive(Clone, Copy)]
struct MemoryLimits {
    max_entries: usize,
    max_age: Duration,
}

impl EndedLeases {
    /// Records how a lease ended, and evicts the oldest entries of the same kind that exceed the
    /// limits.
    pub(crate) fn add(&mut self, now: Instant, id: LeaseId, end: LeaseEnd) {
        let (queue, limits) = match end {
            LeaseEnd::Lost(_) => (&mut self.lost, LOST_LIMITS),
            _ => (&mut self.released, RELEASED_LIMITS),
        };
        queue.push_back((now, id));
        self.ends.insert(id, end);

        while let Some((ended_at, oldest)) = queue.front().copied() {
            if queue.len() <= limits.max_entries && now.saturating_since(ended_at) <= limits.max_age
            {
                break;
            }
            queue.pop_front();
            self.ends.remove(&oldest);
            self.lost_keys.remove(&oldest);
            self.causes.remove(&oldest);
            self.break_notes.remove(&oldest);
        }
    }

    /// Remembers why a lease was broken, for as long as its entry.
    pub(crate) fn set_break_note(&mut self, id: LeaseId, note: &str) {
        if self.ends.get(&id) == Some(&LeaseEnd::Lost(LossReason::Broken)) {
            self.break_notes.insert(id, note.to_owned());
        }
    }

    pub(crate) fn break_note(&self, id: &LeaseId) -> Option<&str> {
        self.break_notes.get(id).map(String::as_str)
    }

    /// Remembers the reserved keys of a lease that was just added, for as long as its entry.
    pub(crate) fn set_lost_keys(&mut self, id: LeaseId, keys: Vec<(SlotId, LeaseRef)>) {
        self.lost_keys.insert(id, keys);
    }

    /// Remembers why a lease that was just added as lost could not be renewed.
    pub(crate) fn set_cause(&mut self, id: LeaseId, cause: Arc<BackendError>) {
        self.causes.insert(id, cause);
    }

    /// Returns and forgets the keys of a lost lease.
    pub(crate) fn take_lost_keys(&mut self, id: &LeaseId) -> Option<Vec<(SlotId, LeaseRef)>> {
        self.lost_keys.remove(id)
    }

    /// Replaces the entry of a lease with what the backend reported about its mark, unless that is
    /// known to be written.
    pub(crate) fn overrule(&mut self, now: Instant, id: LeaseId, end: LeaseEnd) {
        if self.ends.get(&id) == Some(&LeaseEnd::Done) {
            return;
        }

        if let Some(index) = self.released.iter().rposition(|(_, other)| *other == id) {
            self.released.remove(index);
        }
        self.add(now, id, end);
    }

    /// Returns `Ok` if the lease ended as `end` says, and otherwise the result of
    /// [`Self::error_for`].
    pub(crate) fn ensure_ended_as(&self, id: &LeaseId, end: LeaseEnd) -> Result<(), EngineError> {
        match self.ends.get(id) {
            Some(actual) if *actual == end => Ok(()),
            _ => Err(self.error_for(id)),
        }
    }

    /// Returns the number of remembered leases.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the error for an operation on a lease that is not active. This is
    /// [`EngineError::UnknownLease`] if the lease never existed or has been evicted.
    pub(crate) fn error_for(&self, id: &LeaseId) -> EngineError {
        match self.ends.get(id) {
            Some(&LeaseEnd::Lost(reason)) => EngineError::Lost {
                reason,
                cause: self.causes.get(id).cloned(),
            },
            Some(_) => EngineError::Released,
            None => EngineError::UnknownLease,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_do_not_evict_losses() {
        let mut ended = EndedLeases::default();
        let now = Instant::from_nanos(1);
        let lost = LeaseId::random();
        ended.add(now, lost, LeaseEnd::Released);
        ended.overrule(now, lost, LeaseEnd::Lost(LossReason::Expired));

        let first = LeaseId::random();
        ended.add(now, first, LeaseEnd::Released);
        assert!(matches!(ended.error_for(&first), EngineError::Released));

        for _ in 0..RELEASED_LIMITS.max_entries {
            ended.add(now, LeaseId::random(), LeaseEnd::Released);
        }

        assert!(matches!(ended.error_for(&first), EngineError::UnknownLease));
        assert!(matches!(
            ended.error_for(&lost),
            EngineError::Lost {
                reason: LossReason::Expired,
                ..
            }
        ));
        assert_eq!(ended.ends.len(), RELEASED_LIMITS.max_entries + 1);
    }

    #[test]
    fn entries_beyond_the_age_or_count_limit_are_evicted() {
        let mut ended = EndedLeases::default();
        let start = Instant::from_nanos(1);
        let first = LeaseId::random();
        ended.add(start, first, LeaseEnd::Lost(LossReason::Idle));

        let later = start.saturating_add(LOST_LIMITS.max_age + Duration::from_nanos(1));
        ended.add(later, LeaseId::random(), LeaseEnd::Lost(LossReason::Idle));
        assert!(matches!(ended.error_for(&first), EngineError::UnknownLease));

        for _ in 0..2 * LOST_LIMITS.max_entries {
            ended.add(later, LeaseId::random(), LeaseEnd::Lost(LossReason::Idle));
        }
        assert_eq!(
            (ended.ends.len(), ended.lost.len()),
            (LOST_LIMITS.max_entries, LOST_LIMITS.max_entries)
        );
    }
}
