//! Applies backend calls to a lock record.
//!
//! Each decision is a pure function of the record, the request and an [`UpdateContext`].

use std::time::Duration;

use super::{
    CapacityError, Claim, LockRecord, REVISION_RANDOM_BITS, StoredVacancy, WallClockBounds,
    expiry::{HeartbeatQuery, RecordObservations},
    heartbeat::HeartbeatTable,
};
use crate::{
    BackendToken, FencingToken, HoldId, Instant, Owner,
    backend::{
        AcquireRequest, AcquireResponse, BusyInfo, BusyReason, HoldGrant, Holder, KeyInspection,
        RemoteWaiter, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};

mod queue_entry;

/// How much the estimates of the server's clock may differ between two processes whose own clocks
/// are wrong.
const MAX_CLOCK_ERROR: Duration = Duration::from_secs(5);

/// The inputs of a decision other than the record and the request.
#[derive(Clone, Copy)]
pub struct UpdateContext<'a> {
    /// The current instant on the boot clock.
    pub now: Instant,
    /// The server's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: i64,
    /// The bounds of the true time, by which marks and `minHold` are stamped and end.
    pub wall_bounds: WallClockBounds,
    /// Since when this process has seen each claim unchanged.
    pub observations: &'a RecordObservations,
    /// The heartbeats that this process knows about.
    pub heartbeats: &'a HeartbeatTable,
    /// The highest token of all deleted records.
    pub floor: u64,
    /// The target interval between writes of queue entries to one record, regardless of the number
    /// of waiters. An entry is rewritten after half of its ttl, so entries get longer ttls as the
    /// queue grows.
    pub queue_write_interval: Duration,
    /// Whether writes are so costly that every queue entry lasts for at least its hold's ttl. Such
    /// a store has no watches, so each waiter refreshes only its own entry.
    pub has_costly_writes: bool,
}

/// A lock record together with the changes that one backend call makes to it.
pub struct RecordUpdate<'a> {
    /// The record with the changes applied.
    pub record: LockRecord,
    pub(super) context: UpdateContext<'a>,
    /// Whether the record has changed and must be written.
    pub is_changed: bool,
    /// Whether the update grants a hold.
    pub is_grant: bool,
    /// The ids of this process's claims that the update writes.
    pub written_claims: Vec<HoldId>,
    queries: Vec<HeartbeatQuery>,
}

impl UpdateContext<'_> {
    /// Returns the wall clock as a token. It is capped at about the year 2100, so that a wrong
    /// clock cannot exhaust the tokens.
    fn clock_token(self) -> u64 {
        let clock = u64::try_from(self.wall_ms).unwrap_or(0);
        clock.min(BackendToken::MAX.millis() / 2)
    }
}

impl<'a> RecordUpdate<'a> {
    /// Starts an update of `record`, and assigns the next revision. `random` makes that revision
    /// unique.
    pub fn new(mut record: LockRecord, context: UpdateContext<'a>, random: u64) -> Self {
        let write_count = match record.revision >> REVISION_RANDOM_BITS {
            // A new record starts above the revisions of all deleted ones.
            0 => context.clock_token().max(context.floor),
            count => count,
        };
        let random_bits = random & ((1 << REVISION_RANDOM_BITS) - 1);
        record.revision = (write_count + 1) << REVISION_RANDOM_BITS | random_bits;

        Self::read_only(record, context)
    }

    /// Starts an update that is only queried and never written. It keeps the record's revision.
    pub fn read_only(record: LockRecord, context: UpdateContext<'a>) -> Self {
        Self {
            record,
            context,
            is_changed: false,
            is_grant: false,
            written_claims: Vec::new(),
            queries: Vec::new(),
        }
    }

    /// Takes the heartbeat queries that the decision depends on. If there are any, the backend must
    /// perform them and then repeat the decision.
    pub fn take_queries(&mut self) -> Vec<HeartbeatQuery> {
        std::mem::take(&mut self.queries)
    }

    /// Applies [`crate::Backend::acquire`] to the record.
    ///
    /// # Errors
    /// Fails if the key's tokens are exhausted.
    pub fn acquire(&mut self, request: &AcquireRequest) -> Result<AcquireResponse, CapacityError> {
        // The attempt may already have the hold, if the response to an earlier request was lost.
        if let Some(index) = self.find_hold(request.hold) {
            // A deleted record of the key may have granted this token, or a larger one.
            if self.record.is_provisional && self.record.claims[index].token <= self.context.floor {
                self.record.assign_token(index, self.next_token()?);
            }

            let claim = &mut self.record.claims[index];
            claim.extend(request.ttl, &request.owner, self.context.wall_ms);
            self.mark_written(index);
            let previous_token = None;
            return self.grant_response(index, previous_token);
        }

        // A compatible hold does not block the request. Its heartbeat is checked only once the
        // claim itself is old, so that dead shared holders are removed although no writer comes.
        let context = self.context;
        self.query_heartbeats(|hold| {
            !request.mode.is_compatible(hold.mode) || context.own_end(hold) <= context.now
        });

        if let Some(busy) = self.find_obstacle(request) {
            let is_held = busy.holder.is_some();
            self.update_queue_entry(request, is_held);
            let ahead = u32::try_from(self.entries_ahead(request).count()).ok();
            return Ok(AcquireResponse::Busy(BusyInfo { ahead, ..busy }));
        }

        // Any entries that were still in the way have missed their turn. A waiter that is merely
        // slow gets its position back with its next request.
        let mut removed: Vec<_> = self
            .blocking_entries(request)
            .map(|entry| entry.id)
            .collect();
        removed.push(request.hold);
        self.remove_claims(|claim| removed.contains(&claim.id));
        self.remove_claims(|claim| context.expired_at(claim).is_some());
        self.end_refreshes_by_others();

        let previous_token = self.record.last_token();
        let token = self.next_token()?;
        let claim = Claim::new(request, self.context.wall_ms);

        // Holds are listed before queue entries.
        let index = 0;
        self.record.claims.insert(index, claim);
        self.record.assign_token(index, token);
        self.mark_written(index);

        self.grant_response(index, previous_token)
    }

    /// Stores the name of this process's pod or host in a hold that this update has granted.
    pub fn record_host(&mut self, id: HoldId, host: &Owner) {
        if let Some(claim) = self.record.claims.iter_mut().find(|claim| claim.id == id) {
            claim.host = Some(host.to_string());
        }
    }

    /// Builds the response for the hold at `index`, and marks the update as a grant.
    fn grant_response(
        &mut self,
        index: usize,
        previous: Option<BackendToken>,
    ) -> Result<AcquireResponse, CapacityError> {
        let claim = &self.record.claims[index];
        let granted = HoldGrant {
            token: claim
                .backend_token()
                .ok_or(CapacityError::TokensExhausted)?,
            previous,
            session: 0,
            valid_for: None,
            remote_waiter: self
                .oldest_blocked_waiter(claim.mode)
                .map(|(_, waiter)| waiter),
        };
        self.is_grant = true;
        Ok(AcquireResponse::Granted(granted))
    }

    /// Returns why and for how long the attempt is blocked, or `None` if it can be granted now.
    /// Conflicting holds are checked first, then lock delays, and then older queue entries.
    fn find_obstacle(&self, request: &AcquireRequest) -> Option<BusyInfo> {
        let context = &self.context;
        let holds = self.record.holds().filter(|hold| hold.id != request.hold);
        let blocked = |reason, until: Instant| BusyInfo {
            retry_in: Some(until.saturating_since(context.now)),
            ..BusyInfo::new(reason)
        };

        let conflicting = holds
            .clone()
            .filter(|hold| !request.mode.is_compatible(hold.mode))
            .filter(|hold| context.expired_at(hold).is_none());
        // Among shared holds, one that is in use outweighs those that are overdue.
        let is_in_use = |hold: &&Claim| context.hold_reason(hold) == BusyReason::Held;
        if let Some(hold) = conflicting.clone().max_by_key(is_in_use) {
            let until = conflicting.map(|hold| context.expires_at(hold)).max()?;
            return Some(BusyInfo {
                holder: Some(self.holder_info(hold)),
                ..blocked(context.hold_reason(hold), until)
            });
        }

        let is_ahead = |end: &Instant| *end > context.now;
        let reopenings = holds.filter_map(|hold| context.reopens_at(hold, request.lock_delay));
        if let Some(until) = reopenings.max().filter(is_ahead) {
            return Some(blocked(BusyReason::LockDelay, until));
        }

        let until = self.reserved_until(request).filter(is_ahead)?;
        Some(blocked(BusyReason::Reserved, until))
    }

    /// Returns until when the key is reserved for the waiters ahead of the attempt.
    ///
    /// A waiter must take a free key within its turn: its entry's ttl, or its hold's if that is
    /// shorter. The turns of all waiters run at once, so dead ones delay the others only once,
    /// however many they are.
    ///
    /// A waiter at the tail waits up to a third longer than one near the head. That keeps the order
    /// of the survivors if they all see the key become free at the same time, as they do with
    /// watches.
    fn reserved_until(&self, request: &AcquireRequest) -> Option<Instant> {
        let context = &self.context;
        let free_since = context.free_since(&self.record, request.lock_delay);
        let to_u32 = |count| u32::try_from(count).unwrap_or(u32::MAX);
        let ahead = to_u32(self.entries_ahead(request).count());
        let queue_len = to_u32(self.record.queue().count());

        let reservation_end = |entry: &Claim| {
            let expiry = context.expires_at(entry);
            free_since.map_or(expiry, |free_since| {
                let turn = entry.queue_entry_ttl.min(entry.ttl);
                let start = free_since.max(context.unchanged_since(entry));
                expiry.min(start.saturating_add(turn + turn / 3 * ahead / queue_len))
            })
        };

        // A live waiter rewrites the record before its entry ends. An older record shows that it is
        // gone, even to a process that has only just started. The wall clock may decide this,
        // because an entry only affects the order.
        let unwritten_for = self.age(self.record.written_ms);
        self.blocking_entries(request)
            .filter(|entry| unwritten_for <= entry.lifetime() + MAX_CLOCK_ERROR)
            .map(reservation_end)
            .max()
    }

    /// Returns the unexpired queue entries that the attempt must not overtake.
    fn blocking_entries(&self, request: &AcquireRequest) -> impl Iterator<Item = &Claim> {
        // Shared requests always respect the queue. Otherwise a stream of new shared holders could
        // starve an exclusive waiter.
        let is_ordered = request.order == QueueOrder::Fifo || request.mode == LockMode::Shared;
        let mode = request.mode;

        self.entries_ahead(request)
            .filter(move |entry| is_ordered && !mode.is_compatible(entry.mode))
    }

    /// Returns the unexpired queue entries ahead of the attempt, oldest first. An attempt that does
    /// not queue is behind all of them.
    fn entries_ahead(&self, request: &AcquireRequest) -> impl Iterator<Item = &Claim> {
        let position = self.arrival_ms(request).map(|since| (since, request.hold));
        let entries = self.record.queue();
        entries.filter(move |entry| {
            position.is_none_or(|position| (entry.since_ms, entry.id) < position)
                && self.context.is_valid(entry)
        })
    }

    /// Returns the wall time at which the attempt's caller arrived, or `None` if the attempt does
    /// not queue. An existing queue entry can be backdated further, but never moved to a later
    /// time.
    fn arrival_ms(&self, request: &AcquireRequest) -> Option<i64> {
        let age = i64::try_from(request.queue_entry?.age.as_millis()).unwrap_or(i64::MAX);
        let requested_ms = self.context.wall_ms.saturating_sub(age);
        let entry = self
            .record
            .claim(request.hold)
            .filter(|claim| !claim.is_held());
        Some(entry.map_or(requested_ms, |entry| entry.since_ms.min(requested_ms)))
    }

    /// Applies [`crate::Backend::renew`] to the record. This also attaches the hold to this
    /// process's heartbeat, if that is beating.
    ///
    /// # Errors
    /// Fails if a new token is needed and the key's tokens are exhausted.
    pub fn renew(&mut self, request: &RenewRequest) -> Result<RenewResponse, CapacityError> {
        let Some(index) = self.find_grant(request.hold, request.token.first()) else {
            return Ok(RenewResponse::NotOwner);
        };

        let mut new_token = None;
        if request.needs_new_token {
            let token = self.next_token()?;
            self.record.assign_token(index, token);
            new_token = Some(token);
        }

        let claim = &mut self.record.claims[index];
        claim.extend(request.ttl, &request.owner, self.context.wall_ms);
        claim.may_idle &= !request.ends_retention;
        if let Some(vacancy) = request.vacancy {
            claim.vacancy = Some(StoredVacancy::Known(vacancy));
            claim.may_idle = false;
        }
        self.mark_written(index);

        let claim = &mut self.record.claims[index];
        if claim.heartbeat.is_none() {
            claim.heartbeat = self
                .context
                .heartbeats
                .beating_id(claim.ttl, self.context.now);
        }

        Ok(RenewResponse::Extended {
            remote_waiter: self
                .oldest_blocked_waiter(request.mode)
                .map(|(_, waiter)| waiter),
            token: new_token,
            valid_for: None,
        })
    }

    /// Removes a hold, and returns whether it was still held. An expired hold stays in the record,
    /// so that others can see that it was lost.
    pub fn release(&mut self, id: HoldId, token: BackendToken) -> bool {
        let held = self.find_grant(id, token.first());
        if let Some(index) = held {
            self.record.claims.remove(index);
            self.is_changed = true;
            // The released token was verified, so all later ones are large enough. Other holds may
            // still be waiting for their own verification.
            self.record.is_provisional &= self.record.claims.iter().any(Claim::is_held);
        }
        held.is_some()
    }

    /// Releases a hold, but keeps the key closed for `remaining`. Returns whether it was still
    /// held.
    pub fn release_with_min_hold(
        &mut self,
        id: HoldId,
        token: BackendToken,
        remaining: Duration,
    ) -> bool {
        let Some(index) = self.find_grant(id, token.first()) else {
            return false;
        };

        let until_ms = self.wall_ms_after(remaining);
        let claim = &mut self.record.claims[index];
        claim.min_hold_until_ms = Some(until_ms);
        claim.ttl = remaining;
        claim.revision = self.record.revision;
        claim.heartbeat = None;
        claim.may_idle = false;

        self.is_changed = true;
        true
    }

    /// Removes the attempt's claim, if it has one. The record is written in any case, so that the
    /// attempt's writes that are still in flight fail their version check.
    pub fn abandon(&mut self, id: HoldId) {
        self.remove_claims(|claim| claim.id == id);
        self.is_changed = true;
    }

    /// Removes the claims that have expired, and whose lock delay has passed. Also queues a query
    /// to stop each heartbeat that keeps an otherwise expired claim alive.
    ///
    /// Returns when to repeat this, because the remaining holds run out or their lock delay ends.
    /// Returns `None` if no hold remains. Queue entries are not waited for: they can last much
    /// longer than a hold, and a sweep deletes them by their age.
    pub fn remove_expired(&mut self) -> Option<Instant> {
        let context = self.context;
        self.remove_expired_after(Duration::ZERO);

        let next_step = |claim: &Claim| {
            let delay_end = context.reopens_at(claim, claim.lock_delay);
            delay_end.unwrap_or_else(|| context.expires_at(claim))
        };
        self.record.holds().map(next_step).max()
    }

    /// Like [`Self::remove_expired`], with a lock delay of at least `min_lock_delay`.
    pub(super) fn remove_expired_after(&mut self, min_lock_delay: Duration) {
        let context = self.context;
        self.query_heartbeats(|_| true);
        self.remove_claims(|claim| {
            let lock_delay = claim.lock_delay.max(min_lock_delay);
            context
                .reopens_at(claim, lock_delay)
                .is_some_and(|end| end <= context.now)
        });
    }

    /// Queues the reads of the holds' heartbeats that are due, but stops none of them.
    pub(super) fn read_heartbeats(&mut self) {
        self.query_heartbeats(|_| true);
        self.queries.retain(|query| {
            self.context
                .heartbeats
                .needs_read(query.id, self.context.now)
        });
        for query in &mut self.queries {
            query.must_stop = false;
        }
    }

    /// Returns the response to [`crate::Backend::inspect`].
    pub fn inspect(&mut self) -> KeyInspection {
        self.read_heartbeats();

        let (holders, waiters): (Vec<_>, Vec<_>) = self
            .record
            .claims
            .iter()
            .filter(|claim| self.context.is_valid(claim))
            .partition(|claim| claim.is_held());

        // A hold whose heartbeat has yet to be stopped is lost with the next acquire.
        let now = self.context.now;
        let lost_at = self
            .record
            .holds()
            .filter(|hold| hold.min_hold_until_ms.is_none() && !self.context.is_valid(hold))
            .map(|hold| self.context.expired_at(hold).unwrap_or(now))
            .max();

        KeyInspection {
            holders: holders
                .into_iter()
                .map(|claim| self.holder_info(claim))
                .collect(),
            waiters: u32::try_from(waiters.len()).unwrap_or(u32::MAX),
            lost_for: lost_at.map(|lost_at| now.saturating_since(lost_at)),
            ..KeyInspection::default()
        }
    }

    /// Returns the oldest waiter that a hold in this mode blocks.
    pub fn oldest_blocked_waiter(&self, mode: LockMode) -> Option<(HoldId, RemoteWaiter)> {
        let entries = self.record.queue();
        let mut blocked = entries.filter(|entry| !entry.mode.is_compatible(mode));
        let entry = blocked.find(|entry| self.context.is_valid(entry))?;
        let waiter = RemoteWaiter {
            mode: entry.mode,
            age: self.age(entry.since_ms),
        };
        Some((entry.id, waiter))
    }

    /// Returns whether the request would be granted now.
    pub fn can_acquire(&self, request: &AcquireRequest) -> bool {
        self.find_obstacle(request).is_none()
    }

    fn holder_info(&self, claim: &Claim) -> Holder {
        Holder {
            id: Some(claim.id),
            owner: claim.owner.clone(),
            host: claim.host.as_deref().and_then(|host| host.parse().ok()),
            mode: claim.mode,
            token: claim.backend_token(),
            held_for: Some(self.age(claim.since_ms)),
            expires_in: Some(self.remaining_lifetime(claim)),
            may_be_idle: claim.may_idle,
            reason: self.context.hold_reason(claim),
        }
    }

    fn remove_claims(&mut self, should_remove: impl Fn(&Claim) -> bool) {
        let before = self.record.claims.len();
        self.record.claims.retain(|claim| !should_remove(claim));
        self.is_changed |= self.record.claims.len() < before;
    }

    /// Records that this process is writing its claim at `index`, which restarts the claim's
    /// lifetime.
    fn mark_written(&mut self, index: usize) {
        let claim = &mut self.record.claims[index];
        claim.revision = self.record.revision;
        claim.heartbeat = claim
            .heartbeat
            .filter(|id| self.context.heartbeats.is_current(*id, claim.ttl));

        self.written_claims.push(claim.id);
        self.is_changed = true;
    }

    /// Returns the index of the attempt's hold, unless it has expired or was released.
    fn find_hold(&self, id: HoldId) -> Option<usize> {
        let is_held = |claim: &Claim| claim.is_held() && claim.min_hold_until_ms.is_none();
        let is_match =
            |claim: &Claim| claim.id == id && is_held(claim) && self.context.is_valid(claim);
        self.record.claims.iter().position(is_match)
    }

    /// Like [`Self::find_hold`], but `token` must also be one of an exclusive hold's tokens.
    pub(super) fn find_grant(&self, id: HoldId, token: FencingToken) -> Option<usize> {
        self.find_hold(id).filter(|index| {
            let claim = &self.record.claims[*index];
            claim.mode == LockMode::Shared
                || claim
                    .backend_token()
                    .is_some_and(|held| held.contains(token))
        })
    }

    /// Returns a token that is larger than the last one, regardless of the clock. It is also at
    /// least the wall clock, so that tokens keep increasing after the server was restored from a
    /// backup, unless they were ahead of the clock.
    fn next_token(&self) -> Result<BackendToken, CapacityError> {
        let UpdateContext { floor, .. } = self.context;
        let clock = self.context.clock_token();

        let next = match self.record.last_token() {
            Some(last) if last.millis() > floor => last.next(clock),
            // A deleted record may have granted any token of the floor's millisecond.
            _ => BackendToken::try_new(self.record.token.max(floor).saturating_add(1).max(clock)),
        };
        next.map_err(|_| CapacityError::TokensExhausted)
    }

    pub(super) fn age(&self, since_ms: i64) -> Duration {
        let age = self.context.wall_ms.saturating_sub(since_ms);
        Duration::from_millis(u64::try_from(age).unwrap_or(0))
    }

    /// Returns a wall time that is at least `duration` from now.
    pub(super) fn wall_ms_after(&self, duration: Duration) -> i64 {
        let millis = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        self.context.wall_bounds.latest_ms.saturating_add(millis)
    }

    pub(super) fn remaining_lifetime(&self, claim: &Claim) -> Duration {
        self.context
            .expires_at(claim)
            .saturating_since(self.context.now)
    }

    /// Queues the queries for the heartbeats of the holds that `is_relevant` selects.
    fn query_heartbeats(&mut self, is_relevant: impl Fn(&Claim) -> bool) {
        let holds = self.record.holds().filter(|hold| is_relevant(hold));

        for query in holds.filter_map(|hold| self.context.heartbeat_query(hold)) {
            match self.queries.iter_mut().find(|other| other.id == query.id) {
                Some(other) => other.must_stop |= query.must_stop,
                None => self.queries.push(query),
            }
        }
    }
}
