//! The decisions on a record: pure functions of the record, the observations of this process, the time and the request.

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

/// The longest lock delay that a policy may have.
const MAX_LOCK_DELAY: Duration = Duration::from_mins(10);
/// How far two readings of a wall clock for one instant may differ, in milliseconds.
const CLOCK_ERROR: i64 = 50;

/// The facts beside the record that a decision depends on.
#[derive(Clone, Copy)]
pub struct UpdateContext<'a> {
    /// The boot clock.
    pub now: Instant,
    /// The server's wall clock in milliseconds since 1970.
    pub wall: i64,
    /// Since when this process has seen each claim unchanged.
    pub seen: &'a Observations<HoldId, u64>,
    /// The heartbeats that this process knows.
    pub heartbeats: &'a HeartbeatTable,
    /// The highest token of deleted records.
    pub floor: u64,
    /// The pause between two writes of places that the server should have, however many wait. Half the time of a place passes
    /// until it is written again.
    pub pace: Duration,
}

/// A question about a heartbeat that must be answered before a decision counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatQuery {
    /// The heartbeat.
    pub id: HeartbeatId,
    /// The ttl of the holds that refer to it.
    pub ttl: Duration,
    /// Whether it must be stopped, because it was silent for that ttl. Otherwise it must be read.
    pub must_stop: bool,
}

/// A record with the changes of one call.
pub struct RecordUpdate<'a> {
    /// The record as it will be.
    pub record: LockRecord,
    view: UpdateContext<'a>,
    /// Whether it must be written.
    pub is_changed: bool,
    /// Whether a token was granted.
    pub is_grant: bool,
    /// The claims that this process writes.
    pub written: Vec<HoldId>,
    needs: RefCell<Vec<HeartbeatQuery>>,
}

/// The end of a claim if nothing changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Life {
    Until(Instant),
    /// It expires at this instant. But its heartbeat must be stopped before the key is taken, because it could still beat.
    Unstopped(Instant),
    Over(Instant),
}

impl UpdateContext<'_> {
    /// The wall clock as a token. It is capped at about the year 2100, so that a wrong clock cannot
    /// use up the tokens.
    fn clock_token(self) -> u64 {
        let clock = u64::try_from(self.wall).unwrap_or(0);
        clock.min(BackendToken::MAX.get() / 2)
    }
}

impl<'a> RecordUpdate<'a> {
    /// A draft without changes. `random` makes its revision unique.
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

    /// The questions that the decision left open. If there are any, it must be made again.
    pub fn take_queries(&self) -> Vec<HeartbeatQuery> {
        self.needs.take()
    }

    /// [`crate::Backend::acquire`].
    ///
    /// # Errors
    /// [`CapacityError`].
    pub fn acquire(&mut self, request: &AcquireRequest) -> Result<AcquireResponse, CapacityError> {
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
        // Holders come first.
        self.record.claims.insert(0, claim);
        self.write(0);
        self.granted(0, previous)
    }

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

    /// When the last obstacle to the attempt ends if nothing changes; `None` if there is none.
    fn obstacle(&self, request: &AcquireRequest) -> Option<Instant> {
        let conflicts = |claim: &&Claim| !request.mode.is_compatible(claim.mode);
        let claims = self.record.claims.iter();
        let holders = claims.filter(|claim| claim.is_held() && claim.id != request.hold);
        let holder = holders.clone().filter(conflicts);
        let holder = holder.filter_map(|claim| self.blocks_until(claim)).max();
        let quiet = || {
            let lost = holders.filter(|claim| claim.rests_until_ms.is_none());
            let lost = lost.filter_map(|claim| match self.life(claim) {
                Life::Over(end) => Some(end.saturating_add(request.lock_delay)),
                Life::Until(_) | Life::Unstopped(_) => None,
            });
            lost.filter(|end| *end > self.view.now).max()
        };
        // Without an order, new shared holders would keep an exclusive waiter from the key for ever.
        let is_ordered = request.order == QueueOrder::Fifo || request.mode == LockMode::Shared;
        let place = || {
            let mut ahead = self.ahead(request).filter(|_| is_ordered);
            self.blocks_until(ahead.find(conflicts)?)
        };
        holder.or_else(quiet).or_else(place)
    }

    /// The living places before the one that the attempt has or would take, oldest first.
    fn ahead(&self, request: &AcquireRequest) -> impl Iterator<Item = &Claim> {
        let own = self.arrival(request).map(|since| (since, request.hold));
        let places = self.record.claims.iter().filter(|claim| !claim.is_held());
        places.filter(move |place| {
            own.is_none_or(|own| (place.since_ms, place.id) < own) && self.is_alive(place)
        })
    }

    /// When the caller of the attempt arrived; `None` if it does not wait. A place may become older, not younger.
    fn arrival(&self, request: &AcquireRequest) -> Option<i64> {
        let age = i64::try_from(request.queue_entry?.age.as_millis()).unwrap_or(i64::MAX);
        let asked = self.view.wall.saturating_sub(age);
        let place = self.record.claim(request.hold);
        let place = place.filter(|claim| !claim.is_held());
        Some(place.map_or(asked, |place| place.since_ms.min(asked)))
    }

    /// Writes the place of the attempt, or removes it if the attempt does not wait. A place that was written a short while ago is
    /// left as it is.
    fn take_place(&mut self, request: &AcquireRequest) {
        let Some(since_ms) = self.arrival(request) else {
            self.remove(|claim| claim.id == request.hold && !claim.is_held());
            return;
        };
        let mut place = Claim::new(request, since_ms);
        let places = self.record.claims.iter().filter(|claim| !claim.is_held());
        let others = u32::try_from(places.clone().count()).unwrap_or(u32::MAX);
        place.keep = place.keep.max(self.view.pace * 2 * others);
        let mut places = places.filter(|other| other.id == place.id && other.mode == place.mode);
        let is_fresh = |old: &Claim| {
            let left = self.left(old);
            // The age is counted on the boot clock, whose rate may differ by 1 %.
            let error = CLOCK_ERROR + (self.view.wall - since_ms) / 100;
            // The next request arrives after a third of the time.
            left > old.keep.min(place.keep) / 2 && old.since_ms <= since_ms + error
        };
        if places.next().is_some_and(is_fresh) {
            return;
        }
        self.remove(|claim| claim.id == request.hold);
        // Otherwise the places of dead sidecars would fill the record of a key that is held for long.
        let mut claims = std::mem::take(&mut self.record.claims);
        claims.retain(|claim| claim.is_held() || self.is_alive(claim));
        self.record.claims = claims;
        let order = (place.since_ms, place.id);
        let is_before = |other: &Claim| other.is_held() || (other.since_ms, other.id) < order;
        let index = self.record.claims.partition_point(is_before);
        self.record.claims.insert(index, place);
        self.write(index);
    }

    /// [`crate::Backend::renew`]. From now on the hold refers to the heartbeat of this process, if
    /// that is beating.
    ///
    /// # Errors
    /// [`CapacityError::Tokens`].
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
        let (token, claim) = (self.record.token, &mut self.record.claims[index]);
        let token = request.needs_new_token.then_some(token);
        claim.extend(request.ttl);
        claim.token = token.unwrap_or(claim.token);
        claim.owner = request.owner.clone();
        self.write(index);

        let claim = &mut self.record.claims[index];
        if claim.heartbeat.is_none() {
            claim.heartbeat = self.view.heartbeats.anchor(claim.ttl, self.view.now);
        }
        Ok(RenewResponse::Extended {
            wanted: self.wanted(request.mode).map(|(_, wanted)| wanted),
            token: token.and_then(|token| BackendToken::try_new(token).ok()),
            valid_for: None,
        })
    }

    /// Removes a hold. Answers whether it was held. An expired one stays, so that others see that it was lost.
    pub fn release(&mut self, id: HoldId) -> bool {
        let held = self.held(id);
        if let Some(index) = held {
            self.record.claims.remove(index);
            self.is_changed = true;
        }
        held.is_some()
    }

    /// Releases a hold, but keeps the key closed for `rest`. Answers whether it was held.
    pub fn release_with_min_hold(&mut self, id: HoldId, rest: Duration) -> bool {
        let Some(index) = self.held(id) else {
            return false;
        };
        let (until, revision) = (self.after(rest), self.record.revision);
        let claim = &mut self.record.claims[index];
        (claim.rests_until_ms, claim.ttl, claim.revision) = (Some(until), rest, revision);
        (claim.heartbeat, claim.is_given, claim.may_idle) = (None, false, false);
        self.is_changed = true;
        true
    }

    /// [`crate::Backend::mark`].
    pub fn mark(&mut self, new: Option<NewMark>) -> Option<Mark> {
        if let Some(new) = new.filter(|new| self.held(new.hold).is_some()) {
            self.record.done = Some(StoredMark {
                token: new.token.get(),
                since_ms: self.view.wall,
                until_ms: self.after(new.keep),
            });
            self.is_changed = true;
        }
        let done = self.record.done;
        let done = done.filter(|_| self.record.is_marked(self.view.wall))?;
        Some(Mark {
            token: FencingToken::try_new(done.token).ok()?,
            age: self.age(done.since_ms),
        })
    }

    /// Gives a free key to the first place of the queue, so that its sidecar need not ask. It must be an exclusive one: a
    /// shared hold serves several leases, and its sidecar must know that the token was made after they were asked for.
    ///
    /// # Errors
    /// [`CapacityError::Tokens`].
    pub fn hand_over(&mut self) -> Result<(), CapacityError> {
        let claims = &self.record.claims;
        // A lost holder may have a lock delay, which only the waiter knows.
        if claims.iter().any(Claim::is_held) {
            return Ok(());
        }
        let first = claims.iter().position(|claim| self.is_alive(claim));
        let Some(first) = first.filter(|first| claims[*first].mode == LockMode::Exclusive) else {
            return Ok(());
        };
        let token = self.next_token()?;
        let mut claim = self.record.claims.remove(first);
        // Its owner counts the time from its last request, which was answered before this write.
        claim.token = token;
        claim.since_ms = self.view.wall;
        claim.revision = self.record.revision;
        claim.is_given = true;
        self.record.claims.insert(0, claim);
        self.record.token = token;
        (self.is_changed, self.is_grant) = (true, true);
        Ok(())
    }

    /// Passes on a key that was given to a dead waiter. If the next one is dead too, it then delays the others for a ttl at most,
    /// and not for the whole time of its place.
    fn skip_dead_waiter(&mut self, lock_delay: Duration) -> Result<(), CapacityError> {
        let first = self.record.claims.first();
        if first.is_some_and(|claim| claim.is_given && self.has_expired(claim, lock_delay)) {
            self.tidy(lock_delay);
            self.hand_over()?;
        }
        Ok(())
    }

    /// Whether a claim expired at least this long ago.
    fn has_expired(&self, claim: &Claim, ago: Duration) -> bool {
        matches!(self.life(claim), Life::Over(end) if end.saturating_add(ago) <= self.view.now)
    }

    /// Removes whatever an attempt has. It changes the record in any case, so that calls in flight find another version.
    pub fn abandon(&mut self, id: HoldId) {
        self.remove(|claim| claim.id == id);
        self.is_changed = true;
    }

    /// Removes the expired claims, also those of processes whose heartbeat is silent.
    pub fn remove_expired(&mut self) {
        for claim in &self.record.claims {
            self.blocks_until(claim);
        }
        self.tidy(MAX_LOCK_DELAY);
    }

    /// Removes the claims that expired at least this long ago.
    fn tidy(&mut self, ago: Duration) {
        let mut claims = std::mem::take(&mut self.record.claims);
        let before = claims.len();
        claims.retain(|claim| !self.has_expired(claim, ago));
        self.is_changed |= claims.len() < before;
        self.record.claims = claims;
    }

    /// [`crate::Backend::inspect`].
    pub fn inspect(&self) -> KeyInspection {
        let claims = self.record.claims.iter();
        let (holders, waiters): (Vec<_>, Vec<_>) = claims
            .filter(|claim| self.is_alive(claim))
            .partition(|claim| claim.is_held());
        KeyInspection {
            holders: holders.into_iter().map(|claim| self.shown(claim)).collect(),
            waiters: u32::try_from(waiters.len()).unwrap_or(u32::MAX),
        }
    }

    /// The oldest waiter that a hold in this mode blocks.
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

    /// Whether an attempt that waits would get the key now.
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

    /// Notes that this process writes its claim.
    fn write(&mut self, index: usize) {
        let claim = &mut self.record.claims[index];
        claim.revision = self.record.revision;
        claim.is_given = false;
        // Only beats that are sent from now on show that it expired.
        claim.heartbeat = claim
            .heartbeat
            .and_then(|anchor| self.view.heartbeats.again(anchor, claim.ttl));
        self.written.push(claim.id);
        self.is_changed = true;
    }

    /// The index of a hold, unless it expired or was released.
    fn held(&self, id: HoldId) -> Option<usize> {
        let is_held = |claim: &Claim| claim.is_held() && claim.rests_until_ms.is_none();
        let is_it = |claim: &Claim| claim.id == id && is_held(claim) && self.is_alive(claim);
        self.record.claims.iter().position(is_it)
    }

    /// Larger than the last one, whatever the clock says. It is not below the clock, so that
    /// tokens also increase after the server was restored from an older state.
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

    /// The wall clock after this time.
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

    /// When a claim that is in the way ends. Its heartbeat must be stopped if only that keeps it in the way.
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
            // The claim was written before a beat that expired, so it expired too.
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

    /// Records that the heartbeat of a claim must be read, or stopped.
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
