//! The leases that applications hold, and a memory of how the last ones ended.

use std::{
    rc::{Rc, Weak},
    time::Duration,
};

use pawl_kit::clock::WallTime;
use pawl_lock::{
    Deadline, FencingToken, Instant, Key, LeaseRef, Owner, Ttl,
    backend::NewMark,
    lease::{LockMode, RenewMode},
    slot::{ReleaseConfirmation, RenewId, RenewRefusal},
};
use tokio::sync::{oneshot, watch};

use super::{
    ended_leases::{End, Ended},
    policy_backend::PolicyBackend,
};
use crate::engine::{EngineError, IdMap, KeyGrant, LeaseEvent, LeaseId, Limit, SlotId};

/// Renewals of one lease that may be under way at a time. Each of them renews every key of the lease.
const MAX_RENEWALS: usize = 64;
/// When a caller may ask again at that limit.
const RENEWALS_RETRY: Duration = Duration::from_millis(500);

/// A lease that an application holds.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) service: Rc<PolicyBackend>,
    pub(crate) owner: Owner,
    pub(crate) mode: LockMode,
    pub(crate) renew: RenewMode,
    pub(crate) ttl: Ttl,
    pub(crate) granted: Instant,
    pub(crate) granted_at: WallTime,
    pub(crate) keys: LeasedKeys,
    /// The connections that its grant was answered on, except those that were reset.
    pub(crate) connections: Vec<Weak<()>>,
    /// Whether its owner has shown that it read the grant.
    pub(crate) is_known: bool,
    /// Open streams that stand for its owner.
    pub(crate) attached: u32,
    /// Whether it ends with a process, which runs for as long as the lease lives.
    pub(crate) is_bound: bool,
    /// Shared with each renewal of a key that is under way, so that the references count them. Made by the first renewal.
    pub(crate) renewals: Option<Rc<()>>,
    /// Made by the first subscription.
    pub(crate) changes: Option<watch::Sender<Option<LeaseEvent>>>,
    /// The mark to write when its run is done, if it is a lease of [`crate::engine::operations::once`].
    pub(crate) mark: Option<Box<NewMark>>,
}

/// One key of a lease.
#[derive(Clone, Debug)]
pub(crate) struct LeasedKey {
    pub(crate) slot: SlotId,
    pub(crate) lease: LeaseRef,
    pub(crate) key: Key,
    pub(crate) token: FencingToken,
}

/// The keys of a lease, in the order of their bytes.
#[derive(Debug)]
pub(crate) enum LeasedKeys {
    One(LeasedKey),
    /// At least one.
    Several(Box<[LeasedKey]>),
}

impl LeasedKeys {
    pub(crate) fn as_slice(&self) -> &[LeasedKey] {
        match self {
            Self::One(leased) => std::slice::from_ref(leased),
            Self::Several(keys) => keys,
        }
    }

    /// The slots of the keys, and the numbers that the slots know the lease by.
    pub(crate) fn ids(&self) -> Vec<(SlotId, LeaseRef)> {
        let keys = self.as_slice().iter();
        keys.map(|leased| (leased.slot, leased.lease)).collect()
    }

    pub(crate) fn grants(&self) -> Vec<KeyGrant> {
        let grant = |leased: &LeasedKey| KeyGrant {
            key: leased.key.clone(),
            token: leased.token,
        };
        self.as_slice().iter().map(grant).collect()
    }
}

impl Lease {
    /// Whether the process that it is bound to runs, or a connection that it was granted on, or a stream that stands
    /// for its owner, is still open.
    pub(crate) fn has_living_owner(&self) -> bool {
        let is_open = |connection: &Weak<()>| connection.strong_count() > 0;
        self.is_bound || self.attached > 0 || self.connections.iter().any(is_open)
    }

    /// Publishes the last event. The sender is dropped with the lease, so none follows.
    fn publish_end(&self, end: End) {
        if let Some(changes) = &self.changes {
            changes.send_replace(Some(match end {
                End::Lost(reason) => LeaseEvent::Lost { reason },
                End::Released | End::Confirmed | End::Done => LeaseEvent::Released,
            }));
        }
    }
}

/// A slot's answer to a renewal.
pub(crate) type Renewed = Result<Deadline, RenewRefusal>;
/// The backend's answers about a released lease. Only [`ReleaseConfirmation::Unknown`] is followed by another.
pub(crate) type Answers = watch::Receiver<Option<ReleaseConfirmation>>;

/// A released lease whose caller asked whether the backend had it until the end.
#[derive(Debug)]
struct Unconfirmed {
    /// Its keys without a final answer.
    left: Vec<(SlotId, LeaseRef)>,
    answer: watch::Sender<Option<ReleaseConfirmation>>,
}

/// Every lease of the engine, with the calls on leases that wait for an answer of their slots.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    alive: IdMap<LeaseId, Lease>,
    pub(crate) ended: Ended,
    /// The callers of renewals, each with its share of [`Lease::renewals`].
    renewals: IdMap<RenewId, (oneshot::Sender<Renewed>, Rc<()>)>,
    last_renewal: u64,
    unconfirmed: IdMap<LeaseId, Unconfirmed>,
    /// The lease of each key in [`Unconfirmed::left`].
    unconfirmed_keys: IdMap<(SlotId, LeaseRef), LeaseId>,
}

impl Leases {
    pub(crate) fn len(&self) -> usize {
        self.alive.len()
    }

    pub(crate) fn contains(&self, id: &LeaseId) -> bool {
        self.alive.contains_key(id)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Lease> {
        self.alive.values()
    }

    /// A lease that has not ended; the error says how it ended.
    pub(crate) fn get(&self, id: &LeaseId) -> Result<&Lease, EngineError> {
        self.alive.get(id).ok_or_else(|| self.ended.error(id))
    }

    /// See [`Leases::get`].
    pub(crate) fn get_mut(&mut self, id: &LeaseId) -> Result<&mut Lease, EngineError> {
        self.alive.get_mut(id).ok_or_else(|| self.ended.error(id))
    }

    pub(crate) fn insert(&mut self, id: LeaseId, lease: Lease) {
        self.alive.insert(id, lease);
    }

    /// Removes a lease, remembers how it ended, notifies its subscribers and updates the metrics. The caller must notify the
    /// lease's slots.
    pub(crate) fn close(
        &mut self,
        now: Instant,
        id: &LeaseId,
        end: End,
    ) -> Result<Lease, EngineError> {
        let lease = self.alive.remove(id).ok_or_else(|| self.ended.error(id))?;
        self.ended.add(now, *id, end);
        lease.publish_end(end);
        let lost = match end {
            End::Lost(reason) => {
                self.forget_question(id);
                Some(reason)
            }
            End::Released | End::Confirmed | End::Done => None,
        };
        let held_for = now.saturating_since(lease.granted);
        lease.service.metrics.ended(held_for, lost);
        Ok(lease)
    }

    /// Enters a renewal for every key of a lease, and passes each to `push`. Each is counted until [`Leases::renewed`] has its
    /// answer.
    pub(crate) fn begin_renewals(
        &mut self,
        id: &LeaseId,
        mut push: impl FnMut(&LeasedKey, RenewId),
    ) -> Result<Vec<oneshot::Receiver<Renewed>>, EngineError> {
        let lease = self.alive.get_mut(id).ok_or_else(|| self.ended.error(id))?;
        let (keys, count) = (
            lease.keys.as_slice(),
            lease.renewals.get_or_insert_default(),
        );
        if Rc::strong_count(count) > MAX_RENEWALS * keys.len() {
            return Err(EngineError::Limit {
                limit: Limit::Renewals,
                most: MAX_RENEWALS,
                retry_after: RENEWALS_RETRY,
            });
        }
        let begin = |leased| {
            self.last_renewal += 1;
            let (id, (sender, answer)) = (RenewId(self.last_renewal), oneshot::channel());
            self.renewals.insert(id, (sender, Rc::clone(count)));
            push(leased, id);
            answer
        };
        Ok(keys.iter().map(begin).collect())
    }

    /// A number for a renewal that has no caller.
    pub(crate) fn next_renewal(&mut self) -> RenewId {
        self.last_renewal += 1;
        RenewId(self.last_renewal)
    }

    /// Hands a slot's answer to the caller of the renewal, if it has one.
    pub(crate) fn renewed(&mut self, id: RenewId, result: Renewed) {
        if let Some((caller, _)) = self.renewals.remove(&id) {
            // Fails if the caller is gone. The renewal stands.
            let _ = caller.send(result);
        }
    }

    /// Prepares for the backend's answers about a lease that is about to be released. If a caller has released it before in this
    /// way, returns the next answer, or `None` if the last one was that it is released.
    pub(crate) fn ask(&mut self, id: &LeaseId) -> Result<Option<Answers>, EngineError> {
        if let Some(asked) = self.unconfirmed.get(id) {
            return Ok(Some(asked.answer.subscribe()));
        }
        let Some(lease) = self.alive.get(id) else {
            return self.ended.check(id, End::Confirmed).map(|()| None);
        };
        let left = lease.keys.ids();
        self.unconfirmed_keys
            .extend(left.iter().map(|leased| (*leased, *id)));
        let (answer, answers) = watch::channel(None);
        self.unconfirmed.insert(*id, Unconfirmed { left, answer });
        Ok(Some(answers))
    }

    /// Takes the backend's answer about one key of a released lease.
    pub(crate) fn confirmed(
        &mut self,
        now: Instant,
        leased: (SlotId, LeaseRef),
        answer: ReleaseConfirmation,
    ) {
        let Some(id) = self.unconfirmed_keys.get(&leased).copied() else {
            return;
        };
        let Some(asked) = self.unconfirmed.get_mut(&id) else {
            return;
        };
        let end = match &answer {
            ReleaseConfirmation::Unknown(_) => None,
            ReleaseConfirmation::Released => {
                self.unconfirmed_keys.remove(&leased);
                asked.left.retain(|left| *left != leased);
                if !asked.left.is_empty() {
                    return;
                }
                Some(End::Confirmed)
            }
            ReleaseConfirmation::Lost(reason) => Some(End::Lost(*reason)),
        };
        asked.answer.send_replace(Some(answer));
        if let Some(end) = end {
            self.ended.change(now, id, end);
            self.forget_question(&id);
        }
    }

    /// Forgets that a caller asked about a lease.
    fn forget_question(&mut self, id: &LeaseId) {
        let asked = self.unconfirmed.remove(id);
        for leased in asked.into_iter().flat_map(|asked| asked.left) {
            self.unconfirmed_keys.remove(&leased);
        }
    }

    /// The memory that is used, for tests that look for growth.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> Vec<usize> {
        vec![
            self.alive.capacity(),
            self.ended.len(),
            self.renewals.capacity(),
            self.unconfirmed.capacity(),
            self.unconfirmed_keys.capacity(),
        ]
    }
}
