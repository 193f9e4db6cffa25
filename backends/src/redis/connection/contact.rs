//! Decides whether a sidecar is in contact with enough Sentinels to use their primary.
//!
//! Only a majority of the Sentinels can replace a primary. While such a majority is silent, the
//! sidecar may be cut off together with the primary, so it uses none (invariant: Mutual exclusion).
//! Its last lease there ends within the successor's recovery pause, which is longer by what the
//! Sentinels wait less than [`SILENCE_LIMIT`] before a failover.
//!
//! A *period* of contact starts with a look-up, which finds a failover that was missed. Pings can
//! only extend it. A connection to the primary is used only in the period in which it was dialed.

use std::time::Duration;

use pawl_lock::Instant;

/// With fewer Sentinels, the loss of one would stop all locks, or the list is not complete.
pub(super) const MIN_SENTINELS: usize = 3;
/// How long a response counts, from the time of its request.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(5);

/// Identifies a period of contact by its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ContactPeriod(Instant);

/// When each Sentinel has last responded. An error response counts too.
pub(super) struct SentinelContact {
    /// For each Sentinel, when the latest request was sent that got a response.
    requested_at: Vec<Option<Instant>>,
    /// The latest period, which may have ended.
    period: Option<ContactPeriod>,
}

impl SentinelContact {
    pub(super) fn new(sentinel_count: usize) -> Self {
        Self {
            requested_at: vec![None; sentinel_count],
            period: None,
        }
    }

    /// Returns the current period, or `None` while a majority is silent.
    pub(super) fn period(&self, now: Instant) -> Option<ContactPeriod> {
        self.period.filter(|_| !self.is_majority_silent(now))
    }

    /// Returns whether the period has lasted long enough for each Sentinel to respond.
    pub(super) fn is_settled(&self, now: Instant) -> bool {
        self.period(now)
            .is_some_and(|ContactPeriod(start)| now.saturating_since(start) >= SILENCE_LIMIT)
    }

    /// Returns the indexes of the Sentinels that are silent, or have never responded.
    pub(super) fn silent(&self, now: Instant) -> impl Iterator<Item = usize> {
        (0..self.requested_at.len()).filter(move |&index| {
            self.requested_at[index].is_none_or(|at| now.saturating_since(at) >= SILENCE_LIMIT)
        })
    }

    fn is_majority_silent(&self, now: Instant) -> bool {
        self.silent(now).count() > self.requested_at.len() / 2
    }

    /// Records the Sentinels that have responded to a look-up, which may start a period.
    pub(super) fn record_lookup(&mut self, responders: &[usize], sent_at: Instant, now: Instant) {
        let had_contact = self.period(now).is_some();
        for &index in responders {
            self.record_response(index, sent_at);
        }

        if !had_contact && !self.is_majority_silent(now) {
            self.period = Some(ContactPeriod(now));
        }
    }

    /// Records the response to a ping. Returns whether a look-up is due, which is the case for the
    /// first one after a period has ended.
    #[must_use]
    pub(super) fn record_ping(&mut self, index: usize, sent_at: Instant, now: Instant) -> bool {
        if self.period(now).is_none() {
            return self.period.take().is_some();
        }

        self.record_response(index, sent_at);
        false
    }

    fn record_response(&mut self, index: usize, sent_at: Instant) {
        self.requested_at[index] = self.requested_at[index].max(Some(sent_at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    #[test]
    fn contact_needs_enough_sentinels_to_prevent_a_failover() {
        for (count, needed) in [(3, 2), (4, 2), (5, 3)] {
            let responders: Vec<_> = (0..needed).collect();
            let mut contact = SentinelContact::new(count);

            contact.record_lookup(&responders[1..], at(0), at(0));
            assert_eq!(contact.period(at(0)), None, "{count}");
            contact.record_lookup(&responders, at(0), at(0));
            assert!(contact.period(at(0)).is_some(), "{count}");
        }
    }

    #[test]
    fn a_response_counts_from_its_request() {
        let mut contact = SentinelContact::new(3);
        contact.record_lookup(&[0, 1], at(0), at(3));
        let period = contact.period(at(3));

        for index in [1, 2] {
            assert!(!contact.record_ping(index, at(2), at(4)));
        }
        assert_eq!(contact.period(at(6)), period);
        assert_eq!(contact.period(at(7)), None);
    }

    #[test]
    fn only_a_lookup_ends_a_silence_and_it_starts_a_new_period() {
        let mut contact = SentinelContact::new(3);
        contact.record_lookup(&[0, 1, 2], at(0), at(0));
        let first = contact.period(at(0));

        let is_lookup_due = [0, 1, 2].map(|index| contact.record_ping(index, at(5), at(5)));
        assert_eq!(is_lookup_due, [true, false, false]);
        contact.record_lookup(&[0], at(5), at(5));
        assert_eq!(contact.period(at(5)), None);

        contact.record_lookup(&[1], at(6), at(6));
        assert!(contact.period(at(6)).is_some());
        assert_ne!(contact.period(at(6)), first);
    }
}
