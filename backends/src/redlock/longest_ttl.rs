//! Tracks the longest ttl that any lease may have, even after `lease.maxTtl` has been reduced.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_lock::Ttl;
use tokio::time::Instant;

/// How long other sidecars may lag behind this one in seeing a policy change.
const POLICY_PROPAGATION_DELAY: Duration = Duration::from_mins(5);

/// The longest ttl that any lease may have, which is normally `lease.maxTtl`.
///
/// A reduction takes effect with a delay, because a node that restarts may forget a lease of the
/// previous policy. A lease that is renewed for longer than that delay is not covered.
pub(super) struct LongestTtl(Mutex<RecentTtls>);

struct RecentTtls {
    current: Ttl,
    /// An earlier, longer value, and the time until which leases may still use it.
    previous: Option<(Ttl, Instant)>,
}

impl LongestTtl {
    pub(super) const fn new(max_ttl: Ttl) -> Self {
        Self(Mutex::new(RecentTtls {
            current: max_ttl,
            previous: None,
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

impl RecentTtls {
    fn set(&mut self, max_ttl: Ttl, now: Instant) {
        let longest = self.get(now);
        self.current = max_ttl;

        if longest > max_ttl {
            // If `longest` comes from an even earlier policy change, `until` is later than
            // necessary. That keeps restarted nodes from voting for longer, but is safe.
            let until = now + longest.as_duration() + POLICY_PROPAGATION_DELAY;
            self.previous = Some((longest, until));
        }
    }

    fn get(&self, now: Instant) -> Ttl {
        match self.previous {
            Some((previous, until)) if until > now => self.current.max(previous),
            _ => self.current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reduction_takes_effect_after_older_leases_expire() {
        let ttl = |seconds| Ttl::try_new(Duration::from_secs(seconds)).unwrap();
        let start = Instant::now();
        let mut longest = RecentTtls {
            current: ttl(600),
            previous: None,
        };

        longest.set(ttl(10), start);
        assert_eq!(longest.get(start), ttl(600));

        longest.set(ttl(900), start);
        assert_eq!(longest.get(start), ttl(900));

        longest.set(ttl(5), start);
        let expired_at = start + Duration::from_secs(900) + POLICY_PROPAGATION_DELAY;
        assert_eq!(longest.get(expired_at - Duration::from_secs(1)), ttl(900));
        assert_eq!(longest.get(expired_at), ttl(5));
    }
}
