//! Decides how often a waiting attempt repeats its acquire, and how long its queue entry lasts.

use std::time::Duration;

use super::{Slot, phase::AttemptState};
use crate::{
    lease::QueueOrder,
    time::{Instant, Ttl},
};

/// How many polls a queue entry outlasts.
const POLLS_PER_ENTRY: u32 = 3;

/// A growing poll interval is at most the ttl divided by this. The entries of dead waiters then
/// reserve a free key for only a fraction of the ttl.
const MIN_POLLS_PER_TTL: u32 = 10;

/// A growing poll interval is at most the time waited divided by this, so that polling prolongs no
/// wait by more than that fraction.
const MIN_POLLS_PER_WAIT: u32 = 5;

impl Slot {
    /// Returns how long the queue entry of an attempt with this ttl lasts after each call.
    pub(super) fn queue_entry_ttl(&self, ttl: Ttl) -> Duration {
        let limit = self.config.max_poll_interval.unwrap_or_default();
        let longest_interval = (ttl.as_duration() / MIN_POLLS_PER_TTL).min(limit);
        longest_interval.max(self.config.poll_interval) * POLLS_PER_ENTRY
    }

    /// Returns the delay until the next acquire of an attempt that has just found the key busy.
    pub(super) fn poll_delay(&mut self, now: Instant, attempt: &AttemptState) -> Duration {
        let shortest = self.config.poll_interval;
        let waited = now.saturating_since(attempt.arrived_at);
        let remaining = self
            .queue_entry_waiter(now)
            .map_or(Duration::ZERO, |waiter| {
                waiter.wait_until.saturating_since(now)
            });

        // The last poll comes shortly before the waiter times out, so that it is not refused a key
        // that has been free for a while.
        let interval = (waited / MIN_POLLS_PER_WAIT)
            .min(attempt.queue_entry_ttl / POLLS_PER_ENTRY)
            .min(remaining.saturating_sub(shortest))
            .max(shortest);

        match self.config.order {
            // Without a queue, the next request to arrive gets the key. Sidecars therefore spread
            // their retries, and back off further after each failure.
            QueueOrder::Any if interval == shortest => self
                .jitter
                .backoff_delay(self.config.retry, attempt.failures)
                .min(interval),
            QueueOrder::Any | QueueOrder::Fifo => self.jitter.poll_delay(interval),
        }
    }
}
