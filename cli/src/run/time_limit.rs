//! `--max-hold`, which limits the time of a run as `timeout --kill-after` does.
//!
//! The guard ends the command while the lease is still valid. The lease has a longer `maxHold`,
//! which only frees the key if `pawl` fails to do so.

use std::time::Duration;

use pawl_lock::{Instant, Ttl};
use serde::{Deserialize, Serialize};

use crate::duration;

/// When the command is ended, counted from the grant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TimeLimit {
    /// The time until the stop signal.
    pub(super) stop_after: Duration,
    /// The time from the stop signal until SIGKILL.
    pub(super) kill_after: Duration,
}

/// When a command gets its stop signal, and when its processes get SIGKILL.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct StopSchedule {
    #[serde(with = "crate::clock::as_nanos")]
    pub(super) stop_at: Instant,
    #[serde(with = "crate::clock::as_nanos")]
    pub(super) kill_at: Instant,
}

impl TimeLimit {
    /// Returns a `maxHold` that leaves room for this limit with any ttl.
    pub(super) fn required_max_hold(self) -> Duration {
        let total = self.stop_after.saturating_add(self.kill_after);
        total.saturating_mul(2).min(pawl_lock::duration::MAX)
    }

    /// Returns the limit that fits into a lease with this `max_hold` and `ttl`. The stop signal
    /// comes earlier if necessary, but the command keeps at least half of the time for its work.
    pub(super) fn fit_into(self, max_hold: Duration, ttl: Duration) -> Self {
        // A lease treats the last third of its period as a loss, and kills at the last tenth.
        let period = ttl.min(max_hold);
        let latest_stop = max_hold.saturating_sub(period * 2 / 5);
        let latest_kill = max_hold.saturating_sub(period / 10);

        let with_room = latest_kill
            .saturating_sub(self.kill_after)
            .max(latest_kill / 2);
        let stop_after = self.stop_after.min(with_room).min(latest_stop);
        Self {
            stop_after,
            kill_after: self.kill_after.min(latest_kill.saturating_sub(stop_after)),
        }
    }

    pub(super) const fn schedule(self, granted_at: Instant) -> StopSchedule {
        let stop_at = granted_at.saturating_add(self.stop_after);
        StopSchedule {
            stop_at,
            kill_at: stop_at.saturating_add(self.kill_after),
        }
    }
}

impl StopSchedule {
    /// Returns the schedule that starts at `now`, and leaves the command as much time to stop.
    pub(super) fn advanced_to(self, now: Instant) -> Self {
        let earlier_by = self.stop_at.saturating_since(now);
        Self {
            stop_at: self.stop_at.min(now),
            kill_at: self.kill_at.saturating_sub(earlier_by),
        }
    }
}

/// Parses the value of `--max-hold`.
pub(super) fn parse(text: &str) -> Result<Duration, String> {
    let min = Ttl::MIN.as_duration();
    match duration::parse(text)? {
        limit if limit < min => Err(format!("must be at least {}", duration::format(min))),
        limit => Ok(limit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(stop_after: u64, kill_after: u64) -> TimeLimit {
        TimeLimit {
            stop_after: Duration::from_secs(stop_after),
            kill_after: Duration::from_secs(kill_after),
        }
    }

    #[test]
    fn the_required_max_hold_shortens_nothing() {
        for wanted in [limit(1, 0), limit(10, 10), limit(1, 3_600), limit(3_600, 1)] {
            for ttl in [1, 10, 3_600].map(Duration::from_secs) {
                assert_eq!(wanted.fit_into(wanted.required_max_hold(), ttl), wanted);
            }
        }
    }

    #[test]
    fn a_shorter_max_hold_moves_the_stop_signal_first() {
        for (wanted, max_hold, expected) in [
            (limit(50, 9), 60, limit(50, 9)),
            (limit(60, 10), 60, limit(49, 10)),
            (limit(600, 0), 60, limit(56, 0)),
            (limit(600, 600), 21, limit(10, 10)),
            (limit(5, 600), 21, limit(5, 15)),
        ] {
            let fitted = wanted.fit_into(Duration::from_secs(max_hold), Duration::from_secs(10));
            assert_eq!(fitted, expected, "{wanted:?} in {max_hold} s");
        }
    }
}
