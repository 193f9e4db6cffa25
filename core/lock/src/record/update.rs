//! Applies backend calls to a lock record.
//!
//! Each decision is a pure function of the record, the request and an [`UpdateContext`].

use std::{cell::RefCell, time::Duration};

use super::{
    CapacityError, Claim, LockRecord, REVISION_RANDOM_BITS, StoredMark,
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
const CLOCK_TOLERANCE_MS: i64 = 50;

/// The inputs of a decision other than the record and the request.
#[derive(Clone, Copy)]
pub struct UpdateContext<'a> {
    /// The current instant on the boot clock.
    pub now: Instant,
    /// The server's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: i64,
    /// Since when this process has seen each claim unchanged.
    pub observations: &'a Observations<HoldId, u64>,
    /// The heartbeats that this process knows about.
    pub heartbeats: &'a HeartbeatTable,
    /// The highest token of all deleted records.
    pub floor: u64,
    /// The target interval between writes of queue entries to one record, regardless of the number
    /// of waiters. An entry is rewritten after half of its ttl, so entries get longer ttls as the
    /// queue grows.
    pub queue_write_interval: Duration,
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
    context: UpdateContext<'a>,
    /// Whether the record has changed and must be written.
    pub is_changed: bool,
    /// Whether the update grants a hold.
    pub is_grant: bool,
    /// The ids of this process's claims that the update writes.
    pub written_claims: Vec<HoldId>,
    queries: RefCell<Vec<HeartbeatQuery>>,
}

/// When a claim expires, unless it is written or extended again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClaimExpiry {
    /// The claim is valid until this instant.
    ValidUntil(Instant),
    /// The claim's time ran out at this instant. However, its heartbeat could still beat, so it
    /// must be stopped before the key can be taken over.
    NeedsHeartbeatStop(Instant),
    /// The claim expired at this instant.
    Expired(Instant),
}

impl UpdateContext<'_> {
    /// Returns the wall clock as a token. It is capped at about the year 2100, so that a wrong
    /// clock cannot exhaust the tokens.
    fn clock_token(self) -> u64 {
        let clock = u64::try_from(self.wall_ms).unwrap_or(0);
        clock.min(BackendToken::MAX.get() / 2)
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

        Self {
            record,
            context,
            is_changed: false,
            is_grant: false,
            written_claims: Vec::new(),
            queries: RefCell::default(),
        }
    }

    /// Takes the heartbeat queries that the decision depends on. If there are any, the backend must
    /// perform them and then repeat the decision.
    pub fn take_queries(&self) -> Vec<HeartbeatQuery> {
        self.queries.take()
    }

    /// Applies [`crate::Backend::acquire`] to the record.
    ///
    /// # Errors
    /// Fails if the key's tokens are exhausted.
    pub fn acquire(&mut self, request: &AcquireRequest) -> Result<AcquireResponse, CapacityError> {
        // The attempt may already have the hold, from an earlier request or a handover.
        if let Some(index) = self.find_hold(request.hold) {
            let claim = &mut self.record.claims[index];
            claim.raise_ttl(request.ttl);
            claim.owner = request.owner.clone();
            self.mark_written(index);
            let previous_token = None;
            return self.grant_response(index, previous_token);
        }

        if let Some(until) = self.request_blocked_until(request) {
            self.update_queue_entry(request);
            self.skip_dead_waiter(request.lock_delay)?;
            return Ok(AcquireResponse::Busy(self.busy_info(request, until)));
        }

        self.remove_claims(|claim| claim.id == request.hold);
        self.prune_expired(Duration::ZERO);

        let previous_token = BackendToken::try_new(self.record.token).ok();
        self.record.token = self.next_token()?;
        let mut claim = Claim::new(request, self.context.wall_ms);
        claim.token = self.record.token;

        // Holds are listed before queue entries.
        let index = 0;
        self.record.claims.insert(index, claim);
        self.mark_written(index);

        self.grant_response(index, previous_token)
    }

    /// Builds the response for the hold at `index`, and marks the update as a grant.
    fn grant_response(
        &mut self,
        index: usize,
        previous: Option<BackendToken>,
    ) -> Result<AcquireResponse, CapacityError> {
        let claim = &self.record.claims[index];
        let granted = HoldGrant {
            token: BackendToken::try_new(claim.token)
                .map_err(|_| CapacityError::TokensExhausted)?,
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

    /// Builds the response for an attempt that is blocked until `until`.
    fn busy_info(&self, request: &AcquireRequest, until: Instant) -> BusyInfo {
        let mut holders = self.record.claims.iter().filter(|claim| claim.is_held());
        let holder = holders.find(|claim| self.is_valid(claim));
        BusyInfo {
            holder: holder.map(|claim| self.holder_info(claim)),
            ahead: u32::try_from(self.entries_ahead(request).count()).ok(),
            retry_in: Some(until.saturating_since(self.context.now)),
            is_overdue: super::overdue::is_overdue(&self.record, self.context, request),
        }
    }

    /// Returns until when the attempt is blocked, or `None` if it can be granted now. Conflicting
    /// holds are checked first, then lock delays, and then older queue entries.
    fn request_blocked_until(&self, request: &AcquireRequest) -> Option<Instant> {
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
                .filter(|claim| claim.min_hold_until_ms.is_none())
                .filter_map(|claim| match self.expiry(claim) {
                    ClaimExpiry::Expired(end) => Some(end.saturating_add(request.lock_delay)),
                    ClaimExpiry::ValidUntil(_) | ClaimExpiry::NeedsHeartbeatStop(_) => None,
                })
                .filter(|end| *end > self.context.now)
                .max()
        };

        // Shared requests always respect the queue. Otherwise a stream of new shared holders could
        // starve an exclusive waiter.
        let is_ordered = request.order == QueueOrder::Fifo || request.mode == LockMode::Shared;
        let queue_end = || {
            let mut ahead = self.entries_ahead(request).filter(|_| is_ordered);
            self.blocks_until(ahead.find(conflicts)?)
        };

        holds_end.or_else(lock_delay_end).or_else(queue_end)
    }

    /// Returns the unexpired queue entries ahead of the attempt, oldest first. An attempt that does
    /// not queue is behind all of them.
    fn entries_ahead(&self, request: &AcquireRequest) -> impl Iterator<Item = &Claim> {
        let position = self.arrival_ms(request).map(|since| (since, request.hold));
        let entries = self.record.claims.iter().filter(|claim| !claim.is_held());
        entries.filter(move |entry| {
            position.is_none_or(|position| (entry.since_ms, entry.id) < position)
                && self.is_valid(entry)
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

    /// Creates or refreshes the attempt's queue entry, or removes it if the attempt does not queue.
    /// An entry that was written recently is left unchanged, which saves a write.
    fn update_queue_entry(&mut self, request: &AcquireRequest) {
        let Some(since_ms) = self.arrival_ms(request) else {
            self.remove_claims(|claim| claim.id == request.hold && !claim.is_held());
            return;
        };

        // The longer the queue, the longer each entry lasts, which limits the rate of writes.
        let mut entry = Claim::new(request, since_ms);
        let entries = self.record.claims.iter().filter(|claim| !claim.is_held());
        let queue_len = u32::try_from(entries.clone().count()).unwrap_or(u32::MAX);
        entry.queue_entry_ttl = entry
            .queue_entry_ttl
            .max(self.context.queue_write_interval * 2 * queue_len);

        let mut own_entries =
            entries.filter(|other| other.id == entry.id && other.mode == entry.mode);
        let is_fresh = |old: &Claim| {
            let remaining = self.remaining_lifetime(old);
            // The age is measured on the boot clock, whose rate may differ from the wall clock's by
            // 1 %.
            let tolerance_ms = CLOCK_TOLERANCE_MS + (self.context.wall_ms - since_ms) / 100;
            // The next request arrives after a third of the ttl, so an entry with half of its ttl
            // left survives until then.
            remaining > old.queue_entry_ttl.min(entry.queue_entry_ttl) / 2
                && old.since_ms <= since_ms + tolerance_ms
        };
        if own_entries.next().is_some_and(is_fresh) {
            return;
        }

        self.remove_claims(|claim| claim.id == request.hold);
        // Drop expired queue entries. Otherwise the entries of dead sidecars would fill the record
        // of a key that is held for a long time.
        let mut claims = std::mem::take(&mut self.record.claims);
        claims.retain(|claim| claim.is_held() || self.is_valid(claim));
        self.record.claims = claims;

        let position = (entry.since_ms, entry.id);
        let is_before = |other: &Claim| other.is_held() || (other.since_ms, other.id) < position;
        let index = self.record.claims.partition_point(is_before);
        self.record.claims.insert(index, entry);
        self.mark_written(index);
    }

    /// Applies [`crate::Backend::renew`] to the record. This also attaches the hold to this
    /// process's heartbeat, if that is beating.
    ///
    /// # Errors
    /// Fails if a new token is needed and the key's tokens are exhausted.
    pub fn renew(&mut self, request: &RenewRequest) -> Result<RenewResponse, CapacityError> {
        let Some(index) = self.find_hold(request.hold) else {
            return Ok(RenewResponse::NotOwner);
        };

        // A restored backup can bring back the queue entry of this hold, which is then handed the
        // key a second time. Others may have held it in between, so the first grant stays lost.
        let claim = &self.record.claims[index];
        if claim.is_handed_over && claim.token != request.token.get() {
            return Ok(RenewResponse::NotOwner);
        }

        if request.needs_new_token {
            self.record.token = self.next_token()?;
        }
        let new_token = request.needs_new_token.then_some(self.record.token);

        let claim = &mut self.record.claims[index];
        claim.raise_ttl(request.ttl);
        claim.token = new_token.unwrap_or(claim.token);
        claim.owner = request.owner.clone();
        self.mark_written(index);

        let claim = &mut self.record.claims[index];
        if claim.heartbeat.is_none() {
            claim.heartbeat = self
                .context
                .heartbeats
                .reference_for(claim.ttl, self.context.now);
        }

        Ok(RenewResponse::Extended {
            remote_waiter: self
                .oldest_blocked_waiter(request.mode)
                .map(|(_, waiter)| waiter),
            token: new_token.and_then(|token| BackendToken::try_new(token).ok()),
            valid_for: None,
        })
    }

    /// Removes a hold, and returns whether it was still held. An expired hold stays in the record,
    /// so that others can see that it was lost.
    pub fn release(&mut self, id: HoldId) -> bool {
        let held = self.find_hold(id);
        if let Some(index) = held {
            self.record.claims.remove(index);
            self.is_changed = true;
        }
        held.is_some()
    }

    /// Releases a hold, but keeps the key closed for `remaining`. Returns whether it was still
    /// held.
    pub fn release_with_min_hold(&mut self, id: HoldId, remaining: Duration) -> bool {
        let Some(index) = self.find_hold(id) else {
            return false;
        };

        let until_ms = self.wall_ms_after(remaining);
        let claim = &mut self.record.claims[index];
        claim.min_hold_until_ms = Some(until_ms);
        claim.ttl = remaining;
        claim.revision = self.record.revision;
        claim.heartbeat = None;
        claim.is_handed_over = false;
        claim.may_idle = false;

        self.is_changed = true;
        true
    }

    /// Applies [`crate::Backend::mark`] to the record.
    pub fn mark(&mut self, new: Option<NewMark>) -> Option<Mark> {
        if let Some(new) = new.filter(|new| self.find_hold(new.hold).is_some()) {
            self.record.mark = Some(StoredMark {
                token: new.token.get(),
                since_ms: self.context.wall_ms,
                until_ms: self.wall_ms_after(new.keep_for),
            });
            self.is_changed = true;
        }

        let mark = self
            .record
            .mark
            .filter(|_| self.record.has_mark(self.context.wall_ms))?;
        Some(Mark {
            token: FencingToken::try_new(mark.token).ok()?,
            age: self.age(mark.since_ms),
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

        let first = claims.iter().position(|claim| self.is_valid(claim));
        let Some(first) = first.filter(|first| claims[*first].mode == LockMode::Exclusive) else {
            return Ok(());
        };

        let token = self.next_token()?;
        let mut claim = self.record.claims.remove(first);
        // The new holder counts its ttl from its last request, which was processed before this
        // write.
        claim.token = token;
        claim.since_ms = self.context.wall_ms;
        claim.revision = self.record.revision;
        claim.is_handed_over = true;
        self.record.claims.insert(0, claim);

        self.record.token = token;
        self.is_changed = true;
        self.is_grant = true;
        Ok(())
    }

    /// If the key was handed over to a waiter that turned out to be dead, hands it over to the next
    /// waiter. If the next waiter is dead too, it delays the others by at most one ttl, instead of
    /// the full lifetime of its queue entry.
    fn skip_dead_waiter(&mut self, lock_delay: Duration) -> Result<(), CapacityError> {
        let first = self.record.claims.first();
        if first.is_some_and(|claim| claim.is_handed_over && self.has_expired(claim, lock_delay)) {
            self.prune_expired(lock_delay);
            self.hand_over()?;
        }
        Ok(())
    }

    /// Returns whether a claim expired at least `ago` before now.
    fn has_expired(&self, claim: &Claim, ago: Duration) -> bool {
        matches!(self.expiry(claim), ClaimExpiry::Expired(end) if end.saturating_add(ago) <= self.context.now)
    }

    /// Removes the attempt's claim, if it has one. The record is written in any case, so that the
    /// attempt's writes that are still in flight fail their version check.
    pub fn abandon(&mut self, id: HoldId) {
        self.remove_claims(|claim| claim.id == id);
        self.is_changed = true;
    }

    /// Removes the claims that expired so long ago that no lock delay can still apply. Also queues
    /// a query to stop each heartbeat that keeps an otherwise expired claim alive.
    pub fn remove_expired(&mut self) {
        for claim in &self.record.claims {
            // Called only for the query that it may queue.
            self.blocks_until(claim);
        }
        self.prune_expired(MAX_LOCK_DELAY);
    }

    /// Removes the claims that expired at least `ago` before now.
    fn prune_expired(&mut self, ago: Duration) {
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
            .filter(|claim| self.is_valid(claim))
            .partition(|claim| claim.is_held());
        KeyInspection {
            holders: holders
                .into_iter()
                .map(|claim| self.holder_info(claim))
                .collect(),
            waiters: u32::try_from(waiters.len()).unwrap_or(u32::MAX),
        }
    }

    /// Returns the oldest waiter that a hold in this mode blocks.
    pub fn oldest_blocked_waiter(&self, mode: LockMode) -> Option<(HoldId, RemoteWaiter)> {
        let entries = self.record.claims.iter().filter(|claim| !claim.is_held());
        let mut blocked = entries.filter(|entry| !entry.mode.is_compatible(mode));
        let entry = blocked.find(|entry| self.is_valid(entry))?;
        let waiter = RemoteWaiter {
            mode: entry.mode,
            age: self.age(entry.since_ms),
        };
        Some((entry.id, waiter))
    }

    /// Returns whether the request would be granted now.
    pub fn can_acquire(&self, request: &AcquireRequest) -> bool {
        self.request_blocked_until(request).is_none()
    }

    fn holder_info(&self, claim: &Claim) -> Holder {
        Holder {
            owner: claim.owner.clone(),
            mode: claim.mode,
            token: BackendToken::try_new(claim.token).ok(),
            held_for: Some(self.age(claim.since_ms)),
            expires_in: Some(self.remaining_lifetime(claim)),
            may_be_idle: claim.may_idle,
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
        claim.is_handed_over = false;
        // Update the claim's beat count. Once the heartbeat is stopped, the claim counts as expired
        // right away only if the last beat was sent after this write (see `expiry`).
        claim.heartbeat = claim.heartbeat.and_then(|reference| {
            self.context
                .heartbeats
                .refresh_reference(reference, claim.ttl)
        });

        self.written_claims.push(claim.id);
        self.is_changed = true;
    }

    /// Returns the index of the attempt's hold, unless it has expired or was released.
    fn find_hold(&self, id: HoldId) -> Option<usize> {
        let is_held = |claim: &Claim| claim.is_held() && claim.min_hold_until_ms.is_none();
        let is_match = |claim: &Claim| claim.id == id && is_held(claim) && self.is_valid(claim);
        self.record.claims.iter().position(is_match)
    }

    /// Returns a token that is larger than the last one, regardless of the clock. It is also at
    /// least the wall clock, so that tokens keep increasing after the server was restored from a
    /// backup.
    fn next_token(&self) -> Result<u64, CapacityError> {
        let last = self.record.token.max(self.context.floor);
        let next = (last + 1).max(self.context.clock_token());
        if next > BackendToken::MAX.get() {
            return Err(CapacityError::TokensExhausted);
        }
        Ok(next)
    }

    fn age(&self, since_ms: i64) -> Duration {
        let age = self.context.wall_ms.saturating_sub(since_ms);
        Duration::from_millis(u64::try_from(age).unwrap_or(0))
    }

    /// Returns the wall time that is `duration` from now.
    fn wall_ms_after(&self, duration: Duration) -> i64 {
        let millis = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        self.context.wall_ms.saturating_add(millis)
    }

    fn remaining_lifetime(&self, claim: &Claim) -> Duration {
        match self.expiry(claim) {
            ClaimExpiry::ValidUntil(end) => end.saturating_since(self.context.now),
            ClaimExpiry::NeedsHeartbeatStop(_) | ClaimExpiry::Expired(_) => Duration::ZERO,
        }
    }

    fn is_valid(&self, claim: &Claim) -> bool {
        matches!(self.expiry(claim), ClaimExpiry::ValidUntil(_))
    }

    /// Returns until when a conflicting claim blocks others, or `None` if it has expired. If only
    /// its unstopped heartbeat keeps it from expiring, this queues a query to stop that heartbeat.
    fn blocks_until(&self, claim: &Claim) -> Option<Instant> {
        match self.expiry(claim) {
            ClaimExpiry::ValidUntil(end) => Some(end),
            ClaimExpiry::NeedsHeartbeatStop(end) => {
                let must_stop = true;
                self.add_query(claim, must_stop);
                Some(end)
            }
            ClaimExpiry::Expired(_) => None,
        }
    }

    /// Determines when a claim expires. This queues a query to read its heartbeat if that is
    /// unknown or outdated.
    fn expiry(&self, claim: &Claim) -> ClaimExpiry {
        let UpdateContext {
            now, heartbeats, ..
        } = self.context;
        let unchanged_since = self
            .context
            .observations
            .unchanged_since(&claim.id, &claim.revision);
        let unchanged_since = unchanged_since.unwrap_or(now);
        let claim_end = unchanged_since.saturating_add(claim.lifetime());
        let classify = |end| {
            if end > now {
                ClaimExpiry::ValidUntil(end)
            } else {
                ClaimExpiry::Expired(end)
            }
        };

        // A released hold lasts until its `minHold` ends. Convert that wall time, which may be in
        // the past, to the boot clock.
        if let Some(until) = claim.min_hold_until_ms {
            let remaining_ms =
                u64::try_from(until.saturating_sub(self.context.wall_ms)).unwrap_or(0);
            let end = now.saturating_add(Duration::from_millis(remaining_ms));
            return classify(claim_end.min(end.saturating_sub(self.age(until))));
        }

        let Some(reference) = claim.heartbeat else {
            return classify(claim_end);
        };
        if heartbeats.needs_read(reference.id, now) {
            let must_stop = false;
            self.add_query(claim, must_stop);
        }

        match heartbeats.state(reference.id) {
            HeartbeatState::Unknown => {
                ClaimExpiry::ValidUntil(claim_end.max(now.saturating_add(claim.lifetime())))
            }
            // The last beat was sent after the claim was written. That beat has expired, so the
            // claim has expired too.
            HeartbeatState::Stopped {
                beats,
                ttl,
                seen_at,
            } if beats > reference.beats && ttl >= claim.lifetime() => {
                ClaimExpiry::Expired(seen_at)
            }
            HeartbeatState::Stopped { .. } => classify(claim_end),
            HeartbeatState::Own { until } => classify(claim_end.max(until)),
            HeartbeatState::Beating { since, ttl } => {
                match classify(claim_end.max(since.saturating_add(ttl))) {
                    ClaimExpiry::Expired(end) => ClaimExpiry::NeedsHeartbeatStop(end),
                    expiry => expiry,
                }
            }
        }
    }

    /// Queues a query to read or stop the heartbeat of a claim.
    fn add_query(&self, claim: &Claim, must_stop: bool) {
        let Some(reference) = claim.heartbeat else {
            return;
        };

        let mut queries = self.queries.borrow_mut();
        match queries.iter_mut().find(|query| query.id == reference.id) {
            Some(query) => query.must_stop |= must_stop,
            None => queries.push(HeartbeatQuery {
                id: reference.id,
                ttl: claim.ttl,
                must_stop,
            }),
        }
    }
}
