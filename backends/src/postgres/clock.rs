//! Estimates the server's clock from the timestamps in its responses.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::Instant;

/// A lower bound on the server's clock, in microseconds since the Unix epoch.
///
/// The server reads its clock at some point between a request and its response. Each response
/// therefore gives a lower and an upper bound, which are far apart if the call had to wait for a
/// row. The existing estimate is kept as long as it lies between them.
pub(super) struct ServerClock {
    local: Clock,
    /// A server time, and a local instant by which the server's clock had reached that time.
    reference: Mutex<(i64, Instant)>,
}

impl ServerClock {
    /// Starts from the timestamp in a response that has just arrived.
    pub(super) fn new(local: Clock, server_us: i64) -> Self {
        Self {
            reference: Mutex::new((server_us, local.now())),
            local,
        }
    }

    /// Updates the estimate with the timestamp in a response that has just arrived. The request
    /// must have been sent no earlier than `sent_at`.
    pub(super) fn observe(&self, server_us: i64, sent_at: Instant) {
        let now = self.local.now();
        let upper_bound = server_us.saturating_add(to_micros(now.saturating_since(sent_at)));

        let mut reference = self.reference.lock();
        let estimate = extrapolate(*reference, now);
        // An estimate above the upper bound means that the server's clock was set back.
        let keep_estimate = (server_us..=upper_bound).contains(&estimate);
        *reference = (if keep_estimate { estimate } else { server_us }, now);
    }

    /// Returns a time that the server's clock has reached by `instant`. The estimate is too high if
    /// that clock was set back and no response has revealed it yet.
    pub(super) fn estimate_at(&self, instant: Instant) -> i64 {
        extrapolate(*self.reference.lock(), instant)
    }
}

fn extrapolate((server_us, observed_at): (i64, Instant), instant: Instant) -> i64 {
    // `instant` may lie on either side of `observed_at`, so at least one of the two offsets is
    // zero.
    let after = to_micros(instant.saturating_since(observed_at));
    let before = to_micros(observed_at.saturating_since(instant));
    server_us.saturating_add(after).saturating_sub(before)
}

fn to_micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MICROS_PER_SECOND: i64 = 1_000_000;

    #[test]
    fn a_call_that_waited_does_not_set_the_clock_back() {
        let (local, handle) = Clock::manual();
        let clock = ServerClock::new(local.clone(), 100 * MICROS_PER_SECOND);

        let sent_at = local.now();
        handle.advance(Duration::from_secs(2));
        clock.observe(100 * MICROS_PER_SECOND, sent_at);

        assert_eq!(clock.estimate_at(local.now()), 102 * MICROS_PER_SECOND);
        assert_eq!(clock.estimate_at(sent_at), 100 * MICROS_PER_SECOND);
    }

    #[test]
    fn a_timestamp_ahead_of_the_estimate_replaces_it() {
        let (local, handle) = Clock::manual();
        // The response with this timestamp took a second to arrive, so the estimate lags behind.
        let clock = ServerClock::new(local.clone(), 100 * MICROS_PER_SECOND);

        let sent_at = local.now();
        handle.advance(Duration::from_millis(1));
        clock.observe(101 * MICROS_PER_SECOND, sent_at);

        assert_eq!(clock.estimate_at(local.now()), 101 * MICROS_PER_SECOND);
    }

    #[test]
    fn a_server_clock_that_was_set_back_is_detected() {
        let (local, handle) = Clock::manual();
        let clock = ServerClock::new(local.clone(), 100 * MICROS_PER_SECOND);

        let sent_at = local.now();
        handle.advance(Duration::from_millis(1));
        clock.observe(40 * MICROS_PER_SECOND, sent_at);

        assert_eq!(clock.estimate_at(local.now()), 40 * MICROS_PER_SECOND);
    }
}
