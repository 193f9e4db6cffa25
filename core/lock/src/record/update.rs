//! Applies backend calls to a lock record.
//!
//! Each decision is a pure function of the record, the request and an [`UpdateContext`].

use std::{cell::RefCell, time::Duration};

use super::{
    CapacityError, Claim, LockRecord, StoredMark,
    heartbeat::{HeartbeatId, HeartbeatState, HeartbeatTable},
};
use crate::{
    BackendToken, FencingToken, HoldId, Instant,
    backend::{
        AcquireRequest, AcquireResponse, BusyInfo, HoldGrant, Holder, KeyInspection, Mark, NewMark,
        RemoteWaiter, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
    observation::Observations,
};

/// The longest lock delay that a policy can configure.
const MAX_LOCK_DELAY: Duration = Duration::from_mins(10);

/// How much two wall-clock estimates of the same instant may differ.
const CLOCK_ERROR: i64 = 50;

/// The inputs of a decision other than the record and the request.
#[derive(Clone, Copy)]
pub struct UpdateContext<'a> {
    /// The current instant on the boot clock.
    pub now: Instant,
    /// The server's wall clock, in milliseconds since the Unix epoch.
    pub wall: i64,
    /// Since when this process has seen each claim unchanged.
    pub seen: &'a Observations<HoldId, u64>,
    /// The heartbeats that this process knows about.
    pub heartbeats: &'a HeartbeatTable,
    /// The highest token of all deleted records.
    pub floor: u64,
    /// The target interval between writes of queue entries to one record, regardless of the number
    /// of waiters. An entry is rewritten after half of its ttl, so entries get longer ttls as the
    /// queue grows.
    pub pace: Duration,
}

/// A heartbeat that the backend must read or stop before a decision is valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatQuery {
    /// The id of the heartbeat.
    pub id: HeartbeatId,
    /// The ttl of the holds that refer to it.
    pub ttl: Duration,
    /// Whether the heartbeat must be stopped, because it has not beaten for that ttl. Otherwise it
    /// only needs to be read.
    pub must_stop: bool,
}

/// A lock record together with the changes that one backend call makes to it.
pub struct RecordUpdate<'a> {
    /// The record with the changes applied.
    pub record: LockRecord,
    view: UpdateContext<'a>,
    /// Whether the record has changed and must be written.
    pub is_changed: bool,
    /// Whether the update grants a hold.
    pub is_grant: bool,
    /// The ids of this process's claims that the update writes.
    pub written: Vec<HoldId>,
    needs: RefCell<Vec<HeartbeatQuery>>,
}

/// When a claim expires, unless it is written or extended again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Life {
    /// The claim is valid until this instant.
    Until(Instant),
    /// The claim's time ran out at this instant. However, its heartbeat could still beat, so it
    /// must be stopped before the key can be taken over.
    Unstopped(Instant),
    /// The claim expired at this instant.
    Over(Instant),
}

impl UpdateContext<'_> {
    /// Returns the wall clock as a token. It is capped at about the year 2100, so that a wrong
    /// clock cannot exhaust the tokens.
    fn clock_token(self) -> u64 {
        let clock = u64::try_from(self.wall).unwrap_or(0);
        clock.min(BackendToken::MAX.get() / 2)
    }
}

impl<'a> RecordUpdate<'a> {
    /// Starts an update of `record`, and assigns the next revision. `random` makes that revision
    /// unique.
    pub fn new(record: LockRecord, view: UpdateContext<'a>, random: u64) -> Self {
        let mut record = record;
        let before = match record.revision >> 20 {
            0 => view.clock_token().max(view.floor),
            number => number,
        };
        record.revision = (before + 1) << 20 | random & 0xf_ffff;

        Self {
            record,
            view,
            is_changed: false,
            is_grant: false,
            written: Vec::new(),
            needs: RefCell::default(),
        }
    }

    /// Takes the heartbeat queries that the decision depends on. If there are any, the backend must
    /// perform them and then repeat the decision.
    pub fn take_queries(&self) -> Vec<HeartbeatQuery> {
        self.needs.take()
    }

    /// Applies [`crate::Backend::acquire`] to the record.
    ///
    /// # Errors
    /// Fails if the key's tokens are exhausted.
    pub fn acquire(&mut self, request: &AcquireRequest) -> Result<AcquireResponse, CapacityError> {
        // The attempt may already have the hold, from an earlier request or a handover.
        if let Some(index) = self.held(request.hold) {
            let claim = &mut self.record.claims[index];
            claim.extend(request.ttl);
            claim.owner = request.owner.clone();
            self.write(index);
            return self.granted(index, None);
        }

        if let Some(until) = self.obstacle(request) {
            self.take_place(request);
            self.skip_dead_waiter(request.lock_delay)?;
            return Ok(AcquireResponse::Busy(self.busy(request, until)));
        }

        self.remove(|claim| claim.id == request.hold);
        self.tidy(Duration::ZERO);

        let previous = BackendToken::try_new(self.record.token).ok();
        self.record.token = self.next_token()?;
        let mut claim = Claim::new(request, self.view.wall);
        claim.token = self.record.token;
        // Holds are listed before queue entries.
        self.record.claims.insert(0, claim);
        self.write(0);

        self.granted(0, previous)
    }

    /// Builds the response for the hold at `index`, and marks the update as a grant.
    fn granted(
        &mut self,
        index: usize,
        previous: Option<BackendToken>,
    ) -> Result<AcquireResponse, CapacityError> {
        let claim = &self.record.claims[index];
        let granted = HoldGrant {
            token: BackendToken::try_new(claim.token).map_err(|_| CapacityError::Tokens)?,
            previous,
            session: 0,
            valid_for: None,
            wanted: self.wanted(claim.mode).map(|(_, wanted)| wanted),
        };
        self.is_grant = true;
        Ok(AcquireResponse::Granted(granted))
    }

    /// Builds the response for an attempt that is blocked until `until`.
    fn busy(&self, request: &AcquireRequest, until: Instant) -> BusyInfo {
        let mut holders = self.record.claims.iter().filter(|claim| claim.is_held());
        let holder = holders.find(|claim| self.is_alive(claim));
        BusyInfo {
            holder: holder.map(|claim| self.shown(claim)),
            ahead: u32::try_from(self.ahead(request).count()).ok(),
            retry_in: Some(until.saturating_since(self.view.now)),
            is_overdue: super::overdue::is_overdue(&self.record, self.view, request),
        }
    }

    /// Returns until when the attempt is blocked, or `None` if it can be granted now. Conflicting
    /// holds are checked first, then lock delays, and then older queue entries.
    fn obstacle(&self, request: &AcquireRequest) -> Option<Instant> {
        let conflicts = |claim: &&Claim| !request.mode.is_compatible(claim.mode);
        let holders = self
            .record
            .claims
            .iter()
            .filter(|claim| claim.is_held() && claim.id != request.hold);
        let holds_end = holders
            .clone()
            .filter(conflicts)
            .filter_map(|claim| self.blocks_until(claim))
            .max();

        // A lock delay follows an expired hold, but not a released one that only completes its
        // `minHold`.
        let lock_delay_end = || {
            holders
                .filter(|claim| claim.rests_until_ms.is_none())
                .filter_map(|claim| match self.life(claim) {
                    Life::Over(end) => Some(end.saturating_add(request.lock_delay)),
                    Life::Until(_) | Life::Unstopped(_) => None,
                })
                .filter(|end| *end > self.view.now)
                .max()
        };

        // Shared requests always respect the queue. Otherwise a stream of new shared holders could
        // starve an exclusive waiter.
        let is_ordered = request.order == QueueOrder::Fifo || request.mode == LockMode::Shared;
        let queue_end = || {
            let mut ahead = self.ahead(request).filter(|_| is_ordered);
            self.blocks_until(ahead.find(conflicts)?)
        };

        holds_end.or_else(lock_delay_end).or_else(queue_end)
    }

    /// Returns the unexpired queue entries ahead of the attempt, oldest first. An attempt that does
    /// not queue is behind all of them.
    fn ahead(&self, request: &AcquireRequest) -> impl Iterator<Item = &Claim> {
        let own = self.arrival(request).map(|since| (since, request.hold));
        let places = self.record.claims.iter().filter(|claim| !claim.is_held());
        places.filter(move |place| {
            own.is_none_or(|own| (place.since_ms, place.id) < own) && self.is_alive(place)
        })
    }

    /// Returns the wall time at which the attempt's caller arrived, or `None` if the attempt does
    /// not queue. An existing queue entry can be backdated further, but never moved to a later
    /// time.
    fn arrival(&self, request: &AcquireRequest) -> Option<i64> {
        let age = i64::try_from(request.queue_entry?.age.as_millis()).unwrap_or(i64::MAX);
        let asked = self.view.wall.saturating_sub(age);
        let place = self
            .record
            .claim(request.hold)
            .filter(|claim| !claim.is_held());
        Some(place.map_or(asked, |place| place.since_ms.min(asked)))
    }

    /// Creates or refreshes the attempt's queue entry, or removes it if the attempt does not queue.
    /// An entry that was written recently is left unchanged, which saves a write.
    fn take_place(&mut self, request: &AcquireRequest) {
        let Some(since_ms) = self.arrival(request) else {
            self.remove(|claim| claim.id == request.hold && !claim.is_held());
            return;
        };

        // The longer the queue, the longer each entry lasts, which limits the rate of writes.
        let mut place = Claim::new(request, since_ms);
        let places = self.record.claims.iter().filter(|claim| !claim.is_held());
        let others = u32::try_from(places.clone().count()).unwrap_or(u32::MAX);
        place.keep = place.keep.max(self.view.pace * 2 * others);

        let mut places = places.filter(|other| other.id == place.id && other.mode == place.mode);
        let is_fresh = |old: &Claim| {
            let left = self.left(old);
            // The age is measured on the boot clock, whose rate may differ from the wall clock's by
            // 1 %.
            let error = CLOCK_ERROR + (self.view.wall - since_ms) / 100;
            // The next request arrives after a third of the ttl, so an entry with half of its ttl
            // left survives until then.
            left > old.keep.min(place.keep) / 2 && old.since_ms <= since_ms + error
        };
        if places.next().is_some_and(is_fresh) {
            return;
        }

        self.remove(|claim| claim.id == request.hold);
        // Drop expired queue entries. Otherwise the entries of dead sidecars would fill the record
        // of a key that is held for a long time.
        let mut claims = std::mem::take(&mut self.record.claims);
        claims.retain(|claim| claim.is_held() || self.is_alive(claim));
        self.record.claims = claims;

        let order = (place.since_ms, place.id);
        let is_before = |other: &Claim| other.is_held() || (other.since_ms, other.id) < order;
        let index = self.record.claims.partition_point(is_before);
        self.record.claims.insert(index, place);
        self.write(index);
    }

    /// Applies [`crate::Backend::renew`] to the record. This also attaches the hold to this
    /// process's heartbeat, if that is beating.
    ///
    /// # Errors
    /// Fails if a new token is needed and the key's tokens are exhausted.
    pub fn renew(&mut self, request: &RenewRequest) -> Result<RenewResponse, CapacityError> {
        let Some(index) = self.held(request.hold) else {
            return Ok(RenewResponse::NotOwner);
        };

        // A restored backup can bring back the queue entry of this hold, which is then handed the
        // key a second time. Others may have held it in between, so the first grant stays lost.
        let claim = &self.record.claims[index];
        if claim.is_given && claim.token != request.token.get() {
            return Ok(RenewResponse::NotOwner);
        }

        if request.needs_new_token {
            self.record.token = self.next_token()?;
        }
        let new_token = request.needs_new_token.then_some(self.record.token);

        let claim = &mut self.record.claims[index];
        claim.extend(request.ttl);
        claim.token = new_token.unwrap_or(claim.token);
        claim.owner = request.owner.clone();
        self.write(index);

        let claim = &mut self.record.claims[index];
        if claim.heartbeat.is_none() {
            claim.heartbeat = self.view.heartbeats.anchor(claim.ttl, self.view.now);
        }

        Ok(RenewResponse::Extended {
            wanted: self.wanted(request.mode).map(|(_, wanted)| wanted),
            token: new_token.and_then(|token| BackendToken::try_new(token).ok()),
            valid_for: None,
        })
    }

    /// Removes a hold, and returns whether it was still held. An expired hold stays in the record,
    /// so that others can see that it was lost.
    pub fn release(&mut self, id: HoldId) -> bool {
        let held = self.held(id);
        if let Some(index) = held {
            self.record.claims.remove(index);
            self.is_changed = true;
        }
        held.is_some()
    }

    /// Releases a hold, but keeps the key closed for `remaining`. Returns whether it was still
    /// held.
    pub fn release_with_min_hold(&mut self, id: HoldId, rest: Duration) -> bool {
        let Some(index) = self.held(id) else {
            return false;
        };

        let until = self.after(rest);
        let claim = &mut self.record.claims[index];
        claim.rests_until_ms = Some(until);
        claim.ttl = rest;
        claim.revision = self.record.revision;
        claim.heartbeat = None;
        claim.is_given = false;
        claim.may_idle = false;

        self.is_changed = true;
        true
    }

    /// Applies [`crate::Backend::mark`] to the record.
    pub fn mark(&mut self, new: Option<NewMark>) -> Option<Mark> {
        if let Some(new) = new.filter(|new| self.held(new.hold).is_some()) {
            self.record.done = Some(StoredMark {
                token: new.token.get(),
                since_ms: self.view.wall,
                until_ms: self.after(new.keep),
            });
            self.is_changed = true;
        }

        let done = self
            .record
            .done
            .filter(|_| self.record.is_marked(self.view.wall))?;
        Some(Mark {
            token: FencingToken::try_new(done.token).ok()?,
            age: self.age(done.since_ms),
        })
    }

    /// Hands a free key over to the first queue entry, which saves its sidecar another acquire.
    ///
    /// This applies only to an exclusive entry. A shared hold serves several leases at once, and
    /// its sidecar must know that the token was assigned after they were requested.
    ///
    /// # Errors
    /// Fails if the key's tokens are exhausted.
    pub fn hand_over(&mut self) -> Result<(), CapacityError> {
        let claims = &self.record.claims;
        // Even an expired hold prevents a handover, because a lock delay may apply, and only the
        // waiter knows its length.
        if claims.iter().any(Claim::is_held) {
            return Ok(());
        }

        let first = claims.iter().position(|claim| self.is_alive(claim));
        let Some(first) = first.filter(|first| claims[*first].mode == LockMode::Exclusive) else {
            return Ok(());
        };

        let token = self.next_token()?;
        let mut claim = self.record.claims.remove(first);
        // The new holder counts its ttl from its last request, which was processed before this
        // write.
        claim.token = token;
        claim.since_ms = self.view.wall;
        claim.revision = self.record.revision;
        claim.is_given = true;
        self.record.claims.insert(0, claim);

        self.record.token = token;
        self.is_changed = true;
        self.is_grant = true;
        Ok(())
    }

    /// If the key was handed over to a waiter that turned out to be dead, hands it over to the next
    /// one. Should that one be dead too, it then delays the others by at most one ttl, instead of
    /// the full lifetime of its queue entry.
    fn skip_dead_waiter(&mut self, lock_delay: Duration) -> Result<(), CapacityError> {
        let first = self.record.claims.first();
        if first.is_some_and(|claim| claim.is_given && self.has_expired(claim, lock_delay)) {
            self.tidy(lock_delay);
            self.hand_over()?;
        }
        Ok(())
    }

    /// Returns whether a claim expired at least `ago` before now.
    fn has_expired(&self, claim: &Claim, ago: Duration) -> bool {
        matches!(self.life(claim), Life::Over(end) if end.saturating_add(ago) <= self.view.now)
    }

    /// Removes the attempt's claim, if it has one. The record is written in any case, so that the
    /// attempt's writes that are still in flight fail their version check.
    pub fn abandon(&mut self, id: HoldId) {
        self.remove(|claim| claim.id == id);
        self.is_changed = true;
    }

    /// Removes the claims that expired so long ago that no lock delay can still apply. Also queues
    /// a query to stop each heartbeat that keeps an otherwise expired claim alive.
    pub fn remove_expired(&mut self) {
        for claim in &self.record.claims {
            self.blocks_until(claim);
        }
        self.tidy(MAX_LOCK_DELAY);
    }

    /// Removes the claims that expired at least `ago` before now.
    fn tidy(&mut self, ago: Duration) {
        let mut claims = std::mem::take(&mut self.record.claims);
        let before = claims.len();
        claims.retain(|claim| !self.has_expired(claim, ago));
        self.is_changed |= claims.len() < before;
        self.record.claims = claims;
    }

    /// Returns the response to [`crate::Backend::inspect`].
    pub fn inspect(&self) -> KeyInspection {
        let (holders, waiters): (Vec<_>, Vec<_>) = self
            .record
            .claims
            .iter()
            .filter(|claim| self.is_alive(claim))
            .partition(|claim| claim.is_held());
        KeyInspection {
            holders: holders.into_iter().map(|claim| self.shown(claim)).collect(),
            waiters: u32::try_from(waiters.len()).unwrap_or(u32::MAX),
        }
    }

    /// Returns the oldest waiter that a hold in this mode blocks.
    pub fn wanted(&self, mode: LockMode) -> Option<(HoldId, RemoteWaiter)> {
        let places = self.record.claims.iter().filter(|claim| !claim.is_held());
        let mut blocked = places.filter(|place| !place.mode.is_compatible(mode));
        let place = blocked.find(|place| self.is_alive(place))?;
        let wanted = RemoteWaiter {
            mode: place.mode,
            age: self.age(place.since_ms),
        };
        Some((place.id, wanted))
    }

    /// Returns whether the request would be granted now.
    pub fn can_acquire(&self, request: &AcquireRequest) -> bool {
        self.obstacle(request).is_none()
    }

    fn shown(&self, claim: &Claim) -> Holder {
        Holder {
            owner: claim.owner.clone(),
            mode: claim.mode,
            token: BackendToken::try_new(claim.token).ok(),
            held_for: Some(self.age(claim.since_ms)),
            expires_in: Some(self.left(claim)),
            may_be_idle: claim.may_idle,
        }
    }

    fn remove(&mut self, is_it: impl Fn(&Claim) -> bool) {
        let before = self.record.claims.len();
        self.record.claims.retain(|claim| !is_it(claim));
        self.is_changed |= self.record.claims.len() < before;
    }

    /// Records that this process is writing its claim at `index`, which restarts the claim's
    /// lifetime.
    fn write(&mut self, index: usize) {
        let claim = &mut self.record.claims[index];
        claim.revision = self.record.revision;
        claim.is_given = false;
        // Update the beat count: only a beat that is sent after this write can prove that the claim
        // has expired.
        claim.heartbeat = claim
            .heartbeat
            .and_then(|anchor| self.view.heartbeats.again(anchor, claim.ttl));

        self.written.push(claim.id);
        self.is_changed = true;
    }

    /// Returns the index of the attempt's hold, unless it has expired or was released.
    fn held(&self, id: HoldId) -> Option<usize> {
        let is_held = |claim: &Claim| claim.is_held() && claim.rests_until_ms.is_none();
        let is_it = |claim: &Claim| claim.id == id && is_held(claim) && self.is_alive(claim);
        self.record.claims.iter().position(is_it)
    }

    /// Returns a token that is larger than the last one, regardless of the clock. It is also at
    /// least the wall clock, so that tokens keep increasing after the server was restored from a
    /// backup.
    fn next_token(&self) -> Result<u64, CapacityError> {
        let last = self.record.token.max(self.view.floor);
        let next = (last + 1).max(self.view.clock_token());
        if next > BackendToken::MAX.get() {
            return Err(CapacityError::Tokens);
        }
        Ok(next)
    }

    fn age(&self, since_ms: i64) -> Duration {
        let age = self.view.wall.saturating_sub(since_ms);
        Duration::from_millis(u64::try_from(age).unwrap_or(0))
    }

    /// Returns the wall time that is `duration` from now.
    fn after(&self, time: Duration) -> i64 {
        let millis = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        self.view.wall.saturating_add(millis)
    }

    fn left(&self, claim: &Claim) -> Duration {
        match self.life(claim) {
            Life::Until(end) => end.saturating_since(self.view.now),
            Life::Unstopped(_) | Life::Over(_) => Duration::ZERO,
        }
    }

    fn is_alive(&self, claim: &Claim) -> bool {
        matches!(self.life(claim), Life::Until(_))
    }

    /// Returns until when a conflicting claim blocks others, or `None` if it has expired. If only
    /// its unstopped heartbeat keeps it from expiring, this queues a query to stop that heartbeat.
    fn blocks_until(&self, claim: &Claim) -> Option<Instant> {
        match self.life(claim) {
            Life::Until(end) => Some(end),
            Life::Unstopped(end) => {
                self.need(claim, true);
                Some(end)
            }
            Life::Over(_) => None,
        }
    }

    /// Determines when a claim expires. This queues a query to read its heartbeat if that is
    /// unknown or outdated.
    fn life(&self, claim: &Claim) -> Life {
        let UpdateContext {
            now, heartbeats, ..
        } = self.view;
        let seen = self.view.seen.unchanged_since(&claim.id, &claim.revision);
        let seen = seen.unwrap_or(now);
        let own = seen.saturating_add(claim.lifetime());
        let by = |end| {
            if end > now {
                Life::Until(end)
            } else {
                Life::Over(end)
            }
        };

        // A released hold lasts until its `minHold` ends. Convert that wall time, which may be in
        // the past, to the boot clock.
        if let Some(until) = claim.rests_until_ms {
            let left = u64::try_from(until.saturating_sub(self.view.wall)).unwrap_or(0);
            let end = now.saturating_add(Duration::from_millis(left));
            return by(own.min(end.saturating_sub(self.age(until))));
        }

        let Some(anchor) = claim.heartbeat else {
            return by(own);
        };
        if heartbeats.is_old(anchor.id, now) {
            self.need(claim, false);
        }

        match heartbeats.state(anchor.id) {
            HeartbeatState::Unknown => Life::Until(own.max(now.saturating_add(claim.lifetime()))),
            // The last beat was sent after the claim was written. That beat has expired, so the
            // claim has expired too.
            HeartbeatState::Stopped { beats, ttl, at }
                if beats > anchor.beats && ttl >= claim.lifetime() =>
            {
                Life::Over(at)
            }
            HeartbeatState::Stopped { .. } => by(own),
            HeartbeatState::Own { until } => by(own.max(until)),
            HeartbeatState::Beating { since, ttl } => {
                match by(own.max(since.saturating_add(ttl))) {
                    Life::Over(end) => Life::Unstopped(end),
                    life => life,
                }
            }
        }
    }

    /// Queues a query to read or stop the heartbeat of a claim.
    fn need(&self, claim: &Claim, must_stop: bool) {
        let Some(anchor) = claim.heartbeat else {
            return;
        };

        let mut needs = self.needs.borrow_mut();
        match needs.iter_mut().find(|need| need.id == anchor.id) {
            Some(need) => need.must_stop |= must_stop,
            None => needs.push(HeartbeatQuery {
                id: anchor.id,
                ttl: claim.ttl,
                must_stop,
            }),
        }
    }
}
