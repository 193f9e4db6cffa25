//! How long a connection may leave calls unanswered before it is replaced.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The shortest limit. A healthy server answers faster, so a connection is rarely replaced without need.
pub(crate) const SHORTEST: Duration = Duration::from_millis(250);
/// The limit is this fraction of the shortest ttl in use, or the second one after a silence. A hold is renewed after a third of its ttl, so the remaining
/// time is sufficient for a new connection and several retries.
const PARTS: (u32, u32) = (6, 4);

/// How long a silent connection is remembered.
const MEMORY: Duration = Duration::from_secs(10);

/// The limit for unanswered calls, derived from the shortest ttl of current holds.
pub(crate) struct ResponseTimeout {
    longest: Duration,
    state: Mutex<Recent>,
}

#[derive(Default)]
struct Recent {
    /// The policy's ttl, which counts also without holds.
    usual: Option<Duration>,
    /// The shortest ttl, and until when it counts.
    shortest: Option<(Duration, Instant)>,
    /// When a connection last fell silent.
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

    /// Records an acquire or renewal with this ttl. It counts until the ttl has passed, because the hold is renewed
    /// before that.
    pub(crate) fn note(&self, ttl: Duration, now: Instant) {
        let shortest = &mut self.state.lock().shortest;
        if shortest.is_none_or(|(least, until)| ttl <= least || until <= now) {
            *shortest = Some((ttl, now + ttl));
        }
    }

    /// Records that a silent connection was replaced. The limit is longer for a while, so that a slow server or
    /// machine is not overloaded with new connections.
    pub(crate) fn ran_out(&self, now: Instant) {
        self.state.lock().silence = Some(now);
    }

    /// The shortest ttl in use; [`Duration::MAX`] if there is none.
    pub(crate) fn shortest_ttl(&self, now: Instant) -> Duration {
        let state = self.state.lock();
        let noted = state.shortest.filter(|(_, until)| *until > now);
        let ttls = noted.map(|(ttl, _)| ttl).into_iter().chain(state.usual);
        ttls.min().unwrap_or(Duration::MAX)
    }

    pub(crate) fn get(&self, now: Instant) -> Duration {
        let silence = self.state.lock().silence;
        let was_silent = silence.is_some_and(|at| now < at + MEMORY);
        let parts = if was_silent { PARTS.1 } else { PARTS.0 };
        (self.shortest_ttl(now) / parts).clamp(SHORTEST, self.longest)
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
