//! A bounded history of ended leases, so that their owners can find out how they ended.

use std::{collections::VecDeque, time::Duration};

use pawl_lock::{Instant, LossReason};

use crate::engine::{EngineError, IdMap, LeaseId};

/// How a lease ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    Lost(LossReason),
    /// Released by its owner.
    Released,
    /// Released, and the backend has confirmed the release.
    Confirmed,
    /// Released after the backend stored the mark of its `once` run.
    Done,
}

impl From<End> for EngineError {
    fn from(end: End) -> Self {
        match end {
            End::Lost(reason) => Self::Lost { reason },
            End::Released | End::Confirmed | End::Done => Self::Released,
        }
    }
}

/// The limits for lost leases. Losses are tracked separately from releases, because an owner must
/// learn of a loss no matter how many other leases are released in the meantime.
const LOST: Bound = Bound {
    most: 10_000,
    age: Duration::from_mins(10),
};

/// The limits for released leases, which are remembered so that a repeated release gets a clear
/// response.
const RELEASED: Bound = Bound {
    most: 4_096,
    age: Duration::from_mins(1),
};

/// The recently ended leases. Entries that exceed the count or age limit are evicted when another
/// entry is added.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    known: IdMap<LeaseId, End>,
    lost: VecDeque<(Instant, LeaseId)>,
    released: VecDeque<(Instant, LeaseId)>,
}

/// How many ended leases of one kind are remembered, and for how long.
#[derive(Clone, Copy)]
struct Bound {
    most: usize,
    age: Duration,
}

impl Ended {
    /// Records how a lease ended, and evicts the oldest entries of the same kind that exceed the
    /// limits.
    pub(crate) fn add(&mut self, now: Instant, id: LeaseId, end: End) {
        let (queue, bound) = match end {
            End::Lost(_) => (&mut self.lost, LOST),
            End::Released | End::Confirmed | End::Done => (&mut self.released, RELEASED),
        };
        queue.push_back((now, id));
        self.known.insert(id, end);

        while let Some((at, oldest)) = queue.front().copied() {
            if queue.len() <= bound.most && now.saturating_since(at) <= bound.age {
                break;
            }
            queue.pop_front();
            self.known.remove(&oldest);
        }
    }

    /// Replaces the entry of a released lease with the result that the backend reported.
    pub(crate) fn change(&mut self, now: Instant, id: LeaseId, end: End) {
        if let Some(index) = self.released.iter().rposition(|(_, other)| *other == id) {
            self.released.remove(index);
        }
        self.add(now, id, end);
    }

    /// Returns `Ok` if the lease ended as `end` says, and otherwise the result of
    /// [`Self::error_for`].
    pub(crate) fn check(&self, id: &LeaseId, end: End) -> Result<(), EngineError> {
        match self.known.get(id) {
            Some(known) if *known == end => Ok(()),
            _ => Err(self.error(id)),
        }
    }

    /// Returns the number of remembered leases.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    /// Returns the error for an operation on a lease that is not active. This is
    /// [`EngineError::UnknownLease`] if the lease never existed or has been evicted.
    pub(crate) fn error(&self, id: &LeaseId) -> EngineError {
        self.known
            .get(id)
            .map_or(EngineError::UnknownLease, |end| (*end).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_outlast_any_number_of_releases() {
        let mut ended = Ended::default();
        let now = Instant::from_nanos(1);
        let lost = LeaseId::random();
        ended.add(now, lost, End::Released);
        ended.change(now, lost, End::Lost(LossReason::Expired));

        let first = LeaseId::random();
        ended.add(now, first, End::Released);
        assert!(matches!(ended.error(&first), EngineError::Released));

        for _ in 0..RELEASED.most {
            ended.add(now, LeaseId::random(), End::Released);
        }

        assert!(matches!(ended.error(&first), EngineError::UnknownLease));
        assert!(matches!(
            ended.error(&lost),
            EngineError::Lost {
                reason: LossReason::Expired
            }
        ));
        assert_eq!(ended.known.len(), RELEASED.most + 1);
    }

    #[test]
    fn old_and_excess_ends_are_forgotten() {
        let mut ended = Ended::default();
        let start = Instant::from_nanos(1);
        let first = LeaseId::random();
        ended.add(start, first, End::Lost(LossReason::Idle));

        let later = start.saturating_add(LOST.age + Duration::from_nanos(1));
        ended.add(later, LeaseId::random(), End::Lost(LossReason::Idle));
        assert!(matches!(ended.error(&first), EngineError::UnknownLease));

        for _ in 0..2 * LOST.most {
            ended.add(later, LeaseId::random(), End::Lost(LossReason::Idle));
        }
        assert_eq!(
            (ended.known.len(), ended.lost.len()),
            (LOST.most, LOST.most)
        );
    }
}
