//! The reference lock: a backend that is simple enough to be obviously correct. It keeps all state
//! in plain maps, and searches them for every decision.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pawl_lock::{
    BackendToken, HoldId, Instant, Owner,
    backend::{
        AbandonResponse, AcquireRequest, AcquireResponse, BusyInfo, BusyReason, HoldGrant, Holder,
        ReleaseRequest, ReleaseResponse, RemoteWaiter, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
    slot::{BackendCall, CallResponse},
};

/// The server's state for its single key.
#[derive(Debug, Default)]
pub(crate) struct ReferenceLock {
    holds: BTreeMap<HoldId, StoredHold>,
    queue: BTreeMap<HoldId, StoredQueueEntry>,
    /// The attempts that have been abandoned. A late acquire of such an attempt has no effect.
    abandoned: BTreeSet<HoldId>,
    /// The end of the lock delay, before which nothing is granted.
    lock_delay_until: Instant,
    last_token: u64,
    /// Whether a free key is handed over to the first queue entry. Otherwise the key is only
    /// reserved for that entry, whose sidecar must repeat its acquire.
    pub(crate) supports_handover: bool,
}

#[derive(Debug)]
struct StoredHold {
    mode: LockMode,
    token: u64,
    expires_at: Instant,
    lock_delay: Duration,
    /// Whether the sidecar may retain the hold without a lease.
    may_idle: bool,
}

#[derive(Clone, Copy, Debug)]
struct StoredQueueEntry {
    /// When the waiter arrived. The queue is ordered by this instant.
    arrived_at: Instant,
    expires_at: Instant,
    mode: LockMode,
    /// The ttl of the hold that a handover to this entry creates.
    ttl: Duration,
    lock_delay: Duration,
    /// The sequence number of the last request that wrote this entry.
    sequence: u32,
    may_idle: bool,
}

/// A notification from the server to a sidecar.
#[derive(Debug)]
pub(crate) enum Notification {
    /// Tells a holder that another sidecar is waiting.
    Wanted(HoldId, RemoteWaiter),
    /// Tells a waiter that the key may be free for it.
    MayBeFree(HoldId),
    /// Tells a waiter that the key was handed over to its queue entry. The number is the entry's
    /// last sequence number.
    Granted(HoldId, u32, HoldGrant),
}

impl ReferenceLock {
    /// Removes the holds and queue entries that have expired by `now`. An expired hold starts its
    /// lock delay.
    pub(crate) fn expire(&mut self, now: Instant) {
        let lock_delay_until = &mut self.lock_delay_until;
        self.holds.retain(|_, hold| {
            let is_valid = now < hold.expires_at;
            if !is_valid && !hold.lock_delay.is_zero() {
                *lock_delay_until =
                    (*lock_delay_until).max(hold.expires_at.saturating_add(hold.lock_delay));
            }
            is_valid
        });

        self.queue.retain(|_, entry| now < entry.expires_at);
    }

    /// Returns whether there are neither holds nor queue entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.holds.is_empty() && self.queue.is_empty()
    }

    /// Returns the ids of the holds that are valid at `now`.
    pub(crate) fn holders(&self, now: Instant) -> impl Iterator<Item = HoldId> {
        self.holds
            .iter()
            .filter(move |(_, hold)| now < hold.expires_at)
            .map(|(id, _)| *id)
    }

    /// Returns when the last lock delay would end if all holds were left to expire.
    pub(crate) fn latest_lock_delay_end(&self) -> Instant {
        self.holds
            .values()
            .map(|hold| hold.expires_at.saturating_add(hold.lock_delay))
            .fold(self.lock_delay_until, Instant::max)
    }

    /// Executes a backend call, and appends the resulting notifications to `notifications`.
    pub(crate) fn apply(
        &mut self,
        now: Instant,
        call: &BackendCall,
        notifications: &mut Vec<Notification>,
    ) -> CallResponse {
        self.expire(now);

        match call {
            BackendCall::Acquire(request) => {
                CallResponse::Acquire(Ok(self.acquire(now, request, notifications)))
            }
            BackendCall::Renew(request) => CallResponse::Renew(Ok(self.renew(now, request))),
            BackendCall::Release(request) => {
                CallResponse::Release(Ok(self.release(now, request, notifications)))
            }
            BackendCall::Abandon(request) => {
                self.abandoned.insert(request.hold);
                self.holds.remove(&request.hold);
                self.queue.remove(&request.hold);
                self.notify_head(now, notifications);
                CallResponse::Abandon(Ok(AbandonResponse::Settled))
            }
        }
    }

    fn acquire(
        &mut self,
        now: Instant,
        request: &AcquireRequest,
        notifications: &mut Vec<Notification>,
    ) -> AcquireResponse {
        let AcquireRequest {
            key: _,
            hold,
            mode,
            ttl,
            order,
            queue_entry: entry,
            lock_delay,
            owner: _,
            may_idle,
            may_reuse: _,
        } = request;
        let expires_at = now.saturating_add(ttl.as_duration());

        // A repeated acquire extends the hold that the attempt already has.
        if let Some(held) = self.holds.get_mut(hold) {
            held.expires_at = held.expires_at.max(expires_at);
            let token = held.token;
            return self.grant_response(now, *hold, *mode, token);
        }
        if self.abandoned.contains(hold) {
            return AcquireResponse::Busy(BusyInfo::default());
        }

        // Grant the key unless a conflicting hold, an older queue entry or the lock delay prevents
        // it.
        let arrived_at = entry.map(|entry| now.saturating_sub(entry.age));
        let is_held = self
            .holds
            .values()
            .any(|other| !other.mode.is_compatible(*mode));
        let is_behind = (*order == QueueOrder::Fifo || *mode == LockMode::Shared)
            && self.queue.iter().any(|(id, other)| {
                id != hold
                    && arrived_at
                        .is_none_or(|arrived_at| (other.arrived_at, id) < (arrived_at, hold))
                    && !(other.mode.is_compatible(*mode)
                        && is_queue_shared_up_to(&self.queue, other))
            });

        if !is_held && !is_behind && now >= self.lock_delay_until {
            self.queue.remove(hold);
            self.last_token += 1;
            let token = self.last_token;
            self.holds.insert(
                *hold,
                StoredHold {
                    mode: *mode,
                    token,
                    expires_at,
                    lock_delay: *lock_delay,
                    may_idle: *may_idle,
                },
            );

            self.notify_head(now, notifications);
            return self.grant_response(now, *hold, *mode, token);
        }

        // The key is busy. Update the attempt's queue entry, and notify the holders.
        match entry {
            None => {
                self.queue.remove(hold);
            }
            Some(entry) => {
                let arrived_at = now.saturating_sub(entry.age);
                let expires_at = now.saturating_add(entry.ttl);
                self.queue.insert(
                    *hold,
                    StoredQueueEntry {
                        arrived_at,
                        expires_at,
                        mode: *mode,
                        ttl: ttl.as_duration(),
                        lock_delay: *lock_delay,
                        sequence: entry.sequence,
                        may_idle: *may_idle,
                    },
                );

                let remote_waiter = RemoteWaiter {
                    mode: *mode,
                    age: entry.age,
                };
                notifications.extend(
                    self.holds
                        .keys()
                        .map(|holder| Notification::Wanted(*holder, remote_waiter)),
                );
            }
        }

        let mut conflicting = self
            .holds
            .values()
            .filter(|other| !other.mode.is_compatible(*mode));
        AcquireResponse::Busy(BusyInfo {
            refresh_in: None,
            reason: if is_held {
                BusyReason::Held
            } else if now < self.lock_delay_until {
                BusyReason::LockDelay
            } else {
                BusyReason::Reserved
            },
            holder: conflicting.next().map(|other| Holder {
                id: None,
                owner: Owner::try_new("another").expect("the owner name is valid"),
                host: None,
                mode: other.mode,
                token: None,
                held_for: None,
                expires_in: None,
                may_be_idle: other.may_idle,
                reason: BusyReason::Held,
            }),
            ahead: None,
            retry_in: None,
        })
    }

    fn grant_response(
        &self,
        now: Instant,
        hold: HoldId,
        mode: LockMode,
        token: u64,
    ) -> AcquireResponse {
        let token = BackendToken::try_new(token).expect("tokens stay small");
        AcquireResponse::Granted(HoldGrant {
            token,
            previous: BackendToken::try_new(token.millis() - 1).ok(),
            session: 0,
            valid_for: None,
            remote_waiter: self.oldest_blocked_waiter(now, hold, mode),
        })
    }

    /// Returns the oldest waiter whose mode conflicts with the given hold.
    fn oldest_blocked_waiter(
        &self,
        now: Instant,
        hold: HoldId,
        mode: LockMode,
    ) -> Option<RemoteWaiter> {
        let conflicting = self
            .queue
            .iter()
            .filter(|(id, entry)| **id != hold && !entry.mode.is_compatible(mode));
        let (_, oldest) = conflicting.min_by_key(|(id, entry)| (entry.arrived_at, **id))?;

        Some(RemoteWaiter {
            mode: oldest.mode,
            age: now.saturating_since(oldest.arrived_at),
        })
    }

    fn renew(&mut self, now: Instant, request: &RenewRequest) -> RenewResponse {
        match self.holds.get_mut(&request.hold) {
            None => RenewResponse::NotOwner,
            Some(held) => {
                held.expires_at = held
                    .expires_at
                    .max(now.saturating_add(request.ttl.as_duration()));

                held.may_idle &= !request.ends_retention;

                let mode = held.mode;
                let token = request.needs_new_token.then(|| {
                    self.last_token += 1;
                    held.token = self.last_token;
                    BackendToken::try_new(self.last_token).expect("tokens stay small")
                });
                RenewResponse::Extended {
                    token,
                    valid_for: None,
                    remote_waiter: self.oldest_blocked_waiter(now, request.hold, mode),
                }
            }
        }
    }

    fn release(
        &mut self,
        now: Instant,
        request: &ReleaseRequest,
        notifications: &mut Vec<Notification>,
    ) -> ReleaseResponse {
        let was_owner = self.holds.remove(&request.hold).is_some();
        let next = request
            .next
            .as_ref()
            .map(|next| self.acquire(now, next, notifications));
        self.notify_head(now, notifications);
        ReleaseResponse { was_owner, next }
    }

    /// Converts a queue entry into a hold, and notifies its sidecar.
    fn hand_over(
        &mut self,
        now: Instant,
        id: HoldId,
        entry: StoredQueueEntry,
        notifications: &mut Vec<Notification>,
    ) {
        self.queue.remove(&id);
        self.last_token += 1;
        let hold = StoredHold {
            mode: entry.mode,
            token: self.last_token,
            expires_at: now.saturating_add(entry.ttl),
            lock_delay: entry.lock_delay,
            may_idle: entry.may_idle,
        };
        self.holds.insert(id, hold);

        let AcquireResponse::Granted(granted) =
            self.grant_response(now, id, entry.mode, self.last_token)
        else {
            return;
        };
        notifications.push(Notification::Granted(id, entry.sequence, granted));
    }

    /// Hands a free key over to the first queue entry if possible. Otherwise, tells the waiters at
    /// the head of the queue that the key may be free.
    fn notify_head(&mut self, now: Instant, notifications: &mut Vec<Notification>) {
        let Some(head_arrived_at) = self.queue.values().map(|entry| entry.arrived_at).min() else {
            return;
        };

        if self.supports_handover && self.holds.is_empty() && now >= self.lock_delay_until {
            let first = self
                .queue
                .iter()
                .find(|(_, entry)| entry.arrived_at == head_arrived_at);
            if let Some((id, entry)) = first
                && entry.mode == LockMode::Exclusive
            {
                self.hand_over(now, *id, *entry, notifications);
                return;
            }
        }

        let is_shared_head = self
            .queue
            .values()
            .any(|entry| entry.arrived_at == head_arrived_at && entry.mode == LockMode::Shared);
        for (id, entry) in &self.queue {
            if entry.arrived_at == head_arrived_at
                || (is_shared_head && entry.mode == LockMode::Shared)
            {
                notifications.push(Notification::MayBeFree(*id));
            }
        }
    }
}

/// Returns whether `entry` and all entries ahead of it are shared. If so, another shared request
/// does not have to wait for it.
fn is_queue_shared_up_to(
    queue: &BTreeMap<HoldId, StoredQueueEntry>,
    entry: &StoredQueueEntry,
) -> bool {
    queue
        .values()
        .filter(|other| other.arrived_at <= entry.arrived_at)
        .all(|other| other.mode == LockMode::Shared)
}

/// Returns the owner name that all waiters use.
pub(crate) fn owner() -> Owner {
    Owner::try_new("test").expect("the owner name is valid")
}
