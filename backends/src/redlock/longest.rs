//! Tracks the longest ttl that any lease may have, even after `lease.maxTtl` has been reduced.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_lock::Ttl;
use tokio::time::Instant;

/// How much later than this sidecar the others may see a policy change.
const HEARD_WITHIN: Duration = Duration::from_mins(5);

/// The longest ttl that any lease may have, which is normally `lease.maxTtl`.
///
/// A reduction takes effect only after the leases granted under the previous policy have expired,
/// because a node that restarts in the meantime may forget one of them.
pub(super) struct LongestTtl(Mutex<Ttls>);

struct Ttls {
    now: Ttl,
    /// An earlier, longer value, and the time until which leases may still use it.
    before: Option<(Ttl, Instant)>,
}

impl LongestTtl {
    pub(super) const fn new(max_ttl: Ttl) -> Self {
        Self(Mutex::new(Ttls {
            now: max_ttl,
            before: None,
        }))
    }

    pub(super) fn get(&self) -> Ttl {
        let state = self.0.lock();
        state.get(Instant::now())
    }

    pub(super) fn set(&self, max_ttl: Ttl) {
        let mut state = self.0.lock();
        state.set(max_ttl, Instant::now());
    }
}

impl Ttls {
    fn set(&mut self, max_ttl: Ttl, now: Instant) {
        let longest = self.get(now);
        self.now = max_ttl;

        if longest > max_ttl {
            // If `longest` comes from an even earlier edit, this is later than necessary. That
            // keeps restarted nodes from voting for longer, but is safe.
            let until = now + longest.as_duration() + HEARD_WITHIN;
            self.before = Some((longest, until));
        }
    }

    fn get(&self, now: Instant) -> Ttl {
        match self.before {
            Some((before, until)) if until > now => self.now.max(before),
            _ => self.now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_smaller_one_counts_when_older_leases_are_over() {
        let ttl = |seconds| Ttl::try_new(Duration::from_secs(seconds)).unwrap();
        let start = Instant::now();
        let mut longest = Ttls {
            now: ttl(600),
            before: None,
        };

        longest.set(ttl(10), start);
        assert_eq!(longest.get(start), ttl(600));

        longest.set(ttl(900), start);
        assert_eq!(longest.get(start), ttl(900));

        longest.set(ttl(5), start);
        let over = start + Duration::from_secs(900) + HEARD_WITHIN;
        assert_eq!(longest.get(over - Duration::from_secs(1)), ttl(900));
        assert_eq!(longest.get(over), ttl(5));
    }
}
