//! The reference lock: a backend that is simple enough to be obviously correct. It keeps all state
//! in plain maps, and searches them for every decision.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pawl_lock::{
    BackendToken, HoldId, Instant, Owner,
    backend::{
        AbandonResponse, AcquireRequest, AcquireResponse, BusyInfo, HoldGrant, Holder,
        ReleaseRequest, ReleaseResponse, RemoteWaiter, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
    slot::{BackendCall, CallResponse},
};

/// The server's state for its single key.
#[derive(Debug, Default)]
pub(crate) struct Server {
    holds: BTreeMap<HoldId, Hold>,
    places: BTreeMap<HoldId, Place>,
    /// The attempts that have been abandoned. A late acquire of such an attempt has no effect.
    abandoned: BTreeSet<HoldId>,
    /// The end of the lock delay, before which nothing is granted.
    quiet_until: Instant,
    last_token: u64,
    /// Whether a free key is handed over to the first queue entry. Otherwise the key is only
    /// reserved for that entry, whose sidecar must repeat its acquire.
    pub(crate) grants_to_places: bool,
}

#[derive(Debug)]
struct Hold {
    mode: LockMode,
    token: u64,
    until: Instant,
    lock_delay: Duration,
    may_idle: bool,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    /// When the waiter arrived. The queue is ordered by this instant.
    since: Instant,
    until: Instant,
    mode: LockMode,
    /// The ttl of the hold that a handover to this entry creates.
    ttl: Duration,
    lock_delay: Duration,
    /// The sequence number of the last request that wrote this entry.
    request: u32,
    may_idle: bool,
}

/// A notification from the server to a sidecar.
#[derive(Debug)]
pub(crate) enum Notice {
    /// Tells a holder that another sidecar is waiting.
    Wanted(HoldId, RemoteWaiter),
    /// Tells a waiter that the key may be free for it.
    Turn(HoldId),
    /// Tells a waiter that the key was handed over to its queue entry. The number is the entry's
    /// last sequence number.
    Granted(HoldId, u32, HoldGrant),
}

impl Server {
    /// Removes the holds and queue entries that have expired by `now`. An expired hold starts its
    /// lock delay.
    pub(crate) fn expire(&mut self, now: Instant) {
        let quiet = &mut self.quiet_until;
        self.holds.retain(|_, hold| {
            let is_alive = now < hold.until;
            if !is_alive && !hold.lock_delay.is_zero() {
                *quiet = (*quiet).max(hold.until.saturating_add(hold.lock_delay));
            }
            is_alive
        });

        self.places.retain(|_, place| now < place.until);
    }

    /// Returns whether there are neither holds nor queue entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.holds.is_empty() && self.places.is_empty()
    }

    /// Returns the ids of the holds that are valid at `now`.
    pub(crate) fn holders(&self, now: Instant) -> impl Iterator<Item = HoldId> {
        self.holds
            .iter()
            .filter(move |(_, hold)| now < hold.until)
            .map(|(id, _)| *id)
    }

    /// Returns when the last lock delay would end if all holds were left to expire.
    pub(crate) fn quiet_by(&self) -> Instant {
        self.holds
            .values()
            .map(|hold| hold.until.saturating_add(hold.lock_delay))
            .fold(self.quiet_until, Instant::max)
    }

    /// Executes a backend call, and appends the resulting notifications to `notifications`.
    pub(crate) fn apply(
        &mut self,
        now: Instant,
        call: &BackendCall,
        notices: &mut Vec<Notice>,
    ) -> CallResponse {
        self.expire(now);

        match call {
            BackendCall::Acquire(request) => {
                CallResponse::Acquire(Ok(self.acquire(now, request, notices)))
            }
            BackendCall::Renew(request) => CallResponse::Renew(Ok(self.renew(now, request))),
            BackendCall::Release(request) => {
                CallResponse::Release(Ok(self.release(now, request, notices)))
            }
            BackendCall::Abandon(request) => {
                self.abandoned.insert(request.hold);
                self.holds.remove(&request.hold);
                self.places.remove(&request.hold);
                self.notify_head(now, notices);
                CallResponse::Abandon(Ok(AbandonResponse::Settled))
            }
        }
    }

    fn acquire(
        &mut self,
        now: Instant,
        request: &AcquireRequest,
        notices: &mut Vec<Notice>,
    ) -> AcquireResponse {
        let AcquireRequest {
            key: _,
            hold,
            mode,
            ttl,
            order,
            queue_entry: place,
            lock_delay,
            owner: _,
            may_idle,
        } = request;
        let until = now.saturating_add(ttl.as_duration());

        // A repeated acquire extends the hold that the attempt already has.
        if let Some(held) = self.holds.get_mut(hold) {
            held.until = held.until.max(until);
            let token = held.token;
            return self.granted(now, *hold, *mode, token);
        }
        if self.abandoned.contains(hold) {
            return AcquireResponse::Busy(BusyInfo::default());
        }

        // Grant the key unless a conflicting hold, an older queue entry or the lock delay prevents
        // it.
        let since = place.map(|place| now.saturating_sub(place.age));
        let is_held = self
            .holds
            .values()
            .any(|other| !other.mode.is_compatible(*mode));
        let is_behind = (*order == QueueOrder::Fifo || *mode == LockMode::Shared)
            && self.places.iter().any(|(id, other)| {
                id != hold
                    && since.is_none_or(|since| (other.since, id) < (since, hold))
                    && !(other.mode.is_compatible(*mode) && is_head_shared(&self.places, other))
            });

        if !is_held && !is_behind && now >= self.quiet_until {
            self.places.remove(hold);
            self.last_token += 1;
            let token = self.last_token;
            self.holds.insert(
                *hold,
                Hold {
                    mode: *mode,
                    token,
                    until,
                    lock_delay: *lock_delay,
                    may_idle: *may_idle,
                },
            );

            self.notify_head(now, notices);
            return self.granted(now, *hold, *mode, token);
        }

        // The key is busy. Update the attempt's queue entry, and notify the holders.
        match place {
            None => {
                self.places.remove(hold);
            }
            Some(place) => {
                let since = now.saturating_sub(place.age);
                let until = now.saturating_add(place.ttl);
                self.places.insert(
                    *hold,
                    Place {
                        since,
                        until,
                        mode: *mode,
                        ttl: ttl.as_duration(),
                        lock_delay: *lock_delay,
                        request: place.sequence,
                        may_idle: *may_idle,
                    },
                );

                let wanted = RemoteWaiter {
                    mode: *mode,
                    age: place.age,
                };
                notices.extend(
                    self.holds
                        .keys()
                        .map(|holder| Notice::Wanted(*holder, wanted)),
                );
            }
        }

        let mut in_the_way = self
            .holds
            .values()
            .filter(|other| !other.mode.is_compatible(*mode));
        AcquireResponse::Busy(BusyInfo {
            holder: in_the_way.next().map(|other| Holder {
                owner: Owner::try_new("another").expect("the owner name is valid"),
                mode: other.mode,
                token: None,
                held_for: None,
                expires_in: None,
                may_be_idle: other.may_idle,
            }),
            ahead: None,
            retry_in: None,
            is_overdue: false,
        })
    }

    fn granted(&self, now: Instant, hold: HoldId, mode: LockMode, token: u64) -> AcquireResponse {
        let token = BackendToken::try_new(token).expect("tokens stay small");
        AcquireResponse::Granted(HoldGrant {
            token,
            previous: BackendToken::try_new(token.get() - 1).ok(),
            session: 0,
            valid_for: None,
            wanted: self.wanted(now, hold, mode),
        })
    }

    /// Returns the oldest waiter whose mode conflicts with the given hold.
    fn wanted(&self, now: Instant, hold: HoldId, mode: LockMode) -> Option<RemoteWaiter> {
        let in_the_way = self
            .places
            .iter()
            .filter(|(id, place)| **id != hold && !place.mode.is_compatible(mode));
        let (_, oldest) = in_the_way.min_by_key(|(id, place)| (place.since, **id))?;

        Some(RemoteWaiter {
            mode: oldest.mode,
            age: now.saturating_since(oldest.since),
        })
    }

    fn renew(&mut self, now: Instant, request: &RenewRequest) -> RenewResponse {
        match self.holds.get_mut(&request.hold) {
            None => RenewResponse::NotOwner,
            Some(held) => {
                held.until = held
                    .until
                    .max(now.saturating_add(request.ttl.as_duration()));

                let mode = held.mode;
                let token = request.needs_new_token.then(|| {
                    self.last_token += 1;
                    held.token = self.last_token;
                    BackendToken::try_new(self.last_token).expect("tokens stay small")
                });
                RenewResponse::Extended {
                    token,
                    valid_for: None,
                    wanted: self.wanted(now, request.hold, mode),
                }
            }
        }
    }

    fn release(
        &mut self,
        now: Instant,
        request: &ReleaseRequest,
        notices: &mut Vec<Notice>,
    ) -> ReleaseResponse {
        let was_owner = self.holds.remove(&request.hold).is_some();
        let next = request
            .next
            .as_ref()
            .map(|next| self.acquire(now, next, notices));
        self.notify_head(now, notices);
        ReleaseResponse { was_owner, next }
    }

    /// Converts a queue entry into a hold, and notifies its sidecar.
    fn grant_to_place(
        &mut self,
        now: Instant,
        id: HoldId,
        place: Place,
        notices: &mut Vec<Notice>,
    ) {
        self.places.remove(&id);
        self.last_token += 1;
        let hold = Hold {
            mode: place.mode,
            token: self.last_token,
            until: now.saturating_add(place.ttl),
            lock_delay: place.lock_delay,
            may_idle: place.may_idle,
        };
        self.holds.insert(id, hold);

        let AcquireResponse::Granted(granted) = self.granted(now, id, place.mode, self.last_token)
        else {
            return;
        };
        notices.push(Notice::Granted(id, place.request, granted));
    }

    /// Hands a free key over to the first queue entry if possible. Otherwise, tells the waiters at
    /// the head of the queue that the key may be free.
    fn notify_head(&mut self, now: Instant, notices: &mut Vec<Notice>) {
        let Some(head) = self.places.values().map(|place| place.since).min() else {
            return;
        };

        if self.grants_to_places && self.holds.is_empty() && now >= self.quiet_until {
            let first = self.places.iter().find(|(_, place)| place.since == head);
            if let Some((id, place)) = first
                && place.mode == LockMode::Exclusive
            {
                self.grant_to_place(now, *id, *place, notices);
                return;
            }
        }

        let shared_head = self
            .places
            .values()
            .any(|place| place.since == head && place.mode == LockMode::Shared);
        for (id, place) in &self.places {
            if place.since == head || (shared_head && place.mode == LockMode::Shared) {
                notices.push(Notice::Turn(*id));
            }
        }
    }
}

/// Returns whether `entry` and all entries ahead of it are shared. If so, another shared request
/// does not have to wait for it.
fn is_head_shared(places: &BTreeMap<HoldId, Place>, place: &Place) -> bool {
    places
        .values()
        .filter(|other| other.since <= place.since)
        .all(|other| other.mode == LockMode::Shared)
}

/// Returns the owner name that all waiters use.
pub(crate) fn owner() -> Owner {
    Owner::try_new("test").expect("the owner name is valid")
}
