//! The clock of a server, as far as its answers tell.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::Instant;

/// A lower bound of a server's clock, in microseconds since 1970.
///
/// The server reads its clock at some instant between the request and the answer. So an answer bounds the clock from both sides, and
/// a call that waited for a row says little. The earlier bound is kept if it agrees with both.
pub(super) struct ServerClock {
    local: Clock,
    /// A reading, and the instant at which the server's clock had reached it.
    heard: Mutex<(i64, Instant)>,
}

impl ServerClock {
    /// Begins with a reading whose answer has just arrived.
    pub(super) fn new(local: Clock, server_us: i64) -> Self {
        let heard = Mutex::new((server_us, local.now()));
        Self { local, heard }
    }

    /// Notes a reading whose answer has just arrived, and whose request was sent at `sent` or later.
    pub(super) fn hear(&self, server_us: i64, sent: Instant) {
        let now = self.local.now();
        let latest = server_us.saturating_add(micros(now.saturating_since(sent)));
        let mut heard = self.heard.lock();
        let known = at(*heard, now);
        // If the known bound is later than `latest`, the server's clock was set back.
        let is_better = (server_us..=latest).contains(&known);
        *heard = (if is_better { known } else { server_us }, now);
    }

    /// What the server's clock has reached at an instant, unless it was set back since the last quick answer.
    pub(super) fn at(&self, instant: Instant) -> i64 {
        at(*self.heard.lock(), instant)
    }
}

fn at((server_us, heard_at): (i64, Instant), instant: Instant) -> i64 {
    // One of the two is zero.
    let after = micros(instant.saturating_since(heard_at));
    let before = micros(heard_at.saturating_since(instant));
    server_us.saturating_add(after).saturating_sub(before)
}

fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;

    #[test]
    fn a_call_that_waited_does_not_set_the_clock_back() {
        let (local, hand) = Clock::manual();
        let clock = ServerClock::new(local.clone(), 100 * SECOND);
        let sent = local.now();
        hand.advance(Duration::from_secs(2));
        clock.hear(100 * SECOND, sent);
        assert_eq!(clock.at(local.now()), 102 * SECOND);
        assert_eq!(clock.at(sent), 100 * SECOND);
    }

    #[test]
    fn a_later_reading_is_a_better_bound() {
        let (local, hand) = Clock::manual();
        // The answer took a second to arrive.
        let clock = ServerClock::new(local.clone(), 100 * SECOND);
        let sent = local.now();
        hand.advance(Duration::from_millis(1));
        clock.hear(101 * SECOND, sent);
        assert_eq!(clock.at(local.now()), 101 * SECOND);
    }

    #[test]
    fn a_clock_that_was_set_back_is_noticed() {
        let (local, hand) = Clock::manual();
        let clock = ServerClock::new(local.clone(), 100 * SECOND);
        let sent = local.now();
        hand.advance(Duration::from_millis(1));
        clock.hear(40 * SECOND, sent);
        assert_eq!(clock.at(local.now()), 40 * SECOND);
    }
}
