//! How long calls may go without a response before their connection counts as silent and is
//! replaced.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The lower bound of the timeout. A healthy server responds faster, so connections are rarely
/// replaced needlessly.
pub(crate) const SHORTEST: Duration = Duration::from_millis(250);
/// The timeout is the shortest ttl in use divided by this. A hold is renewed after a third of its
/// ttl, which leaves enough time for a new connection and several retries.
const TTL_DIVISOR: u32 = 6;
/// Replaces [`TTL_DIVISOR`] for a while after a connection has gone silent.
const TTL_DIVISOR_AFTER_SILENCE: u32 = 4;
/// How long the timeout stays extended after a connection has gone silent.
const MEMORY: Duration = Duration::from_secs(10);

/// The response timeout of a connection, derived from the shortest ttl of the current holds.
pub(crate) struct ResponseTimeout {
    longest: Duration,
    state: Mutex<Recent>,
}

#[derive(Default)]
struct Recent {
    /// The policy's ttl, which applies even while there are no holds.
    usual: Option<Duration>,
    /// The shortest ttl that was recorded, and when that entry expires.
    shortest: Option<(Duration, Instant)>,
    /// When a connection last went silent.
    silence: Option<Instant>,
}

impl Default for ResponseTimeout {
    fn default() -> Self {
        Self::up_to(Duration::from_secs(1))
    }
}

impl ResponseTimeout {
    pub(crate) fn up_to(longest: Duration) -> Self {
        let state = Mutex::default();
        Self { longest, state }
    }

    pub(crate) fn set_usual(&self, ttl: Duration) {
        self.state.lock().usual = Some(ttl);
    }

    /// Records the ttl of an acquire or a renewal. The entry expires after that ttl: a hold that is
    /// still in use is renewed before then, which records it again.
    pub(crate) fn note(&self, ttl: Duration, now: Instant) {
        let shortest = &mut self.state.lock().shortest;
        if shortest.is_none_or(|(least, until)| ttl <= least || until <= now) {
            *shortest = Some((ttl, now + ttl));
        }
    }

    /// Records that a silent connection was replaced. This extends the timeout for a while, so that
    /// a slow server or machine is not flooded with new connections.
    pub(crate) fn ran_out(&self, now: Instant) {
        self.state.lock().silence = Some(now);
    }

    /// Returns the shortest ttl in use, or [`Duration::MAX`] if there is none.
    pub(crate) fn shortest_ttl(&self, now: Instant) -> Duration {
        let state = self.state.lock();
        let noted = state.shortest.filter(|(_, until)| *until > now);
        let ttls = noted.map(|(ttl, _)| ttl).into_iter().chain(state.usual);
        ttls.min().unwrap_or(Duration::MAX)
    }

    /// Returns the timeout that applies at `now`.
    pub(crate) fn get(&self, now: Instant) -> Duration {
        let silence = self.state.lock().silence;
        let was_silent = silence.is_some_and(|at| now < at + MEMORY);
        let divisor = if was_silent {
            TTL_DIVISOR_AFTER_SILENCE
        } else {
            TTL_DIVISOR
        };

        (self.shortest_ttl(now) / divisor).clamp(SHORTEST, self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_shortest_ttl_in_use() {
        let seconds = Duration::from_secs;
        let start = Instant::now();
        let patience = ResponseTimeout::default();
        assert_eq!(patience.get(start), seconds(1));

        patience.note(seconds(3), start);
        patience.note(seconds(60), start);
        assert_eq!(patience.get(start), seconds(3) / 6);

        patience.note(seconds(3), start + seconds(2));
        assert_eq!(patience.get(start + seconds(4)), seconds(3) / 6);
        assert_eq!(patience.get(start + seconds(5)), seconds(1));

        patience.note(Duration::from_millis(100), start + seconds(5));
        assert_eq!(patience.get(start + seconds(5)), SHORTEST);
    }

    #[test]
    fn the_limit_grows_after_a_silent_connection() {
        let start = Instant::now();
        let patience = ResponseTimeout::default();
        patience.note(Duration::from_secs(100), start);
        patience.note(Duration::from_millis(1_800), start);

        for expected in [300, 450, 450] {
            assert_eq!(patience.get(start), Duration::from_millis(expected));
            patience.ran_out(start);
        }

        patience.note(Duration::from_millis(1_800), start + MEMORY);
        assert_eq!(patience.get(start + MEMORY), Duration::from_millis(300));
    }
}
