//! Writes queue entries, as rarely as possible.
//!
//! Every write of a record is sent to all of its waiters. So while a key is held, a waiter that
//! refreshes its entry also refreshes those behind it, and the first waiter does that before any
//! other is due. One write then serves the whole queue.
//!
//! This can keep the entry of a dead waiter, but only behind both a holder and a live waiter, where
//! it blocks nobody. Once either is gone, the entry expires as if its waiter had died just then.

use std::time::Duration;

use super::RecordUpdate;
use crate::{
    backend::AcquireRequest,
    record::{Claim, UpdateContext},
};

/// How much two wall-clock estimates of the same instant may differ.
const CLOCK_TOLERANCE_MS: i64 = 50;

/// The longest time for which others refresh an entry after its own waiter has written it. Without
/// a limit, the entries of dead waiters would fill the record of a long-held key.
const MAX_REFRESHABLE_MS: i64 = 5 * 60_000;

impl RecordUpdate<'_> {
    /// Creates or refreshes the attempt's queue entry, or removes it if the attempt does not queue.
    /// An entry that was written recently is left unchanged. `is_held` says whether a hold blocks
    /// the attempt.
    pub(super) fn update_queue_entry(&mut self, request: &AcquireRequest, is_held: bool) {
        let Some(since_ms) = self.arrival_ms(request) else {
            self.remove_claims(|claim| claim.id == request.hold && !claim.is_held());
            return;
        };

        let entry = self.new_entry(request, since_ms);
        if self.has_fresh_entry(request, &entry, is_held) {
            return;
        }

        // Expired entries are dropped too, so that they are not refreshed below.
        let context = self.context;
        self.remove_claims(|claim| {
            claim.id == request.hold || !(claim.is_held() || context.is_valid(claim))
        });

        let position = (entry.since_ms, entry.id);
        let is_before = |other: &Claim| other.is_held() || (other.since_ms, other.id) < position;
        let index = self.record.claims.partition_point(is_before);
        self.record.claims.insert(index, entry);
        self.mark_written(index);

        for behind in &mut self.record.claims[index + 1..] {
            if is_held && context.is_refreshable(behind) {
                behind.revision = self.record.revision;
            }
        }
    }

    /// Makes every waiter write its own entry once more. Each grant does this. Otherwise a moving
    /// queue would carry its dead entries to the front, and stall for each of them.
    pub(super) fn end_refreshes_by_others(&mut self) {
        for claim in &mut self.record.claims {
            claim.refreshable_until_ms = None;
        }
    }

    fn new_entry(&self, request: &AcquireRequest, since_ms: i64) -> Claim {
        let mut entry = Claim::new(request, since_ms);

        // The longer the queue, the longer each entry lasts, which limits the rate of writes.
        let queue_len = u32::try_from(self.record.queue().count()).unwrap_or(u32::MAX);
        let mut busy_entry_ttl = self.context.queue_write_interval * 2 * queue_len;
        if self.context.has_costly_writes {
            busy_entry_ttl = busy_entry_ttl.max(entry.ttl);
        }
        if busy_entry_ttl > entry.queue_entry_ttl {
            entry.busy_entry_ttl = busy_entry_ttl;
        }

        // The revision's random bits spread the next writes of waiters that arrived together.
        if !self.context.has_costly_writes {
            let random = self.record.revision.cast_signed();
            let period_ms = MAX_REFRESHABLE_MS - random.rem_euclid(MAX_REFRESHABLE_MS / 2);
            entry.refreshable_until_ms = Some(self.context.wall_ms.saturating_add(period_ms));
        }
        entry
    }

    /// Returns whether the record has an entry for the attempt that `new` need not replace yet.
    fn has_fresh_entry(&self, request: &AcquireRequest, new: &Claim, is_held: bool) -> bool {
        let is_own = |other: &&Claim| other.id == new.id && other.mode == new.mode;
        let Some(old) = self.record.queue().find(is_own) else {
            return false;
        };

        // The age is measured on the boot clock, whose rate may be 1 % off the wall clock's.
        let tolerance_ms = CLOCK_TOLERANCE_MS + (self.context.wall_ms - new.since_ms) / 100;
        let lifetime = old.lifetime().min(new.lifetime());

        old.since_ms <= new.since_ms + tolerance_ms
            && self.remaining_lifetime(old) > self.refresh_margin(request, lifetime, is_held)
    }

    /// Returns how much of its `lifetime` the attempt's entry has left when it is due for a write.
    fn refresh_margin(
        &self,
        request: &AcquireRequest,
        lifetime: Duration,
        is_held: bool,
    ) -> Duration {
        let context = &self.context;
        let half = lifetime / 2;
        if context.has_costly_writes {
            return half;
        }

        // The next request arrives within a third of the requested ttl, so an entry with half of
        // that ttl left survives until then.
        let requested_ttl = request.queue_entry.map_or(lifetime, |entry| entry.ttl);
        let poll_interval = requested_ttl / 3;
        let min_margin = half.min(requested_ttl / 2);

        let ahead = u32::try_from(self.entries_ahead(request).count()).unwrap_or(u32::MAX);
        let mut others = self.record.queue().filter(|other| other.id != request.hold);
        if is_held && ahead == 0 && others.any(|other| context.is_refreshable(other)) {
            return half + poll_interval;
        }

        // Entries that were refreshed together become due one after another.
        half.saturating_sub(context.queue_write_interval * ahead)
            .max(min_margin)
    }
}

impl UpdateContext<'_> {
    /// Returns whether other waiters may refresh the entry. A time that is too far ahead comes from
    /// a wrong clock, and does not count.
    fn is_refreshable(&self, entry: &Claim) -> bool {
        entry.refreshable_until_ms.is_some_and(|until_ms| {
            (0..=MAX_REFRESHABLE_MS).contains(&until_ms.saturating_sub(self.wall_ms))
        })
    }
}
