//! Tells the engine when the application has restarted.
//!
//! The sidecar renews a lease until its owner releases it. A crashed application would therefore
//! keep its key until the idle limit (`lease.idle`), which ends a lease that no request has
//! referred to for a while. The kubelet knows when containers start, and the operator forwards that
//! time to the sidecar.

use std::time::Duration;

use pawl_kit::clock::{Clock, WallTime};
use pawl_lock::Instant;

use crate::engine::Engine;

/// The largest adjustment of the wall clock after which a restart is still handled.
const MAX_ADJUSTMENT: Duration = Duration::from_millis(100);

/// An upper bound for the error of [`Clock::boot_time`].
const ESTIMATE_ERROR: Duration = Duration::from_millis(2);

/// Tracks the application's restarts, so that each is handled once.
#[derive(Debug)]
pub(super) struct RestartTracker {
    /// The wall time at which the boot clock started, as estimated when the sidecar started. If a
    /// later estimate differs, the wall clock has been adjusted.
    boot_time: WallTime,
    /// The start time that was last handled.
    last_start: Option<WallTime>,
}

impl RestartTracker {
    pub(super) fn new(clock: &Clock) -> Self {
        Self {
            boot_time: clock.boot_time(),
            last_start: None,
        }
    }

    /// Tells the engine that the application's oldest process started at `started` or later. The
    /// time may have fractions of a second.
    ///
    /// If the wall clock has been adjusted since the sidecar started, the time cannot be converted
    /// to the boot clock, and the restart is only logged.
    pub(super) fn observe(&mut self, engine: &Engine, started: Option<WallTime>) {
        let Some(started) = started.filter(|started| self.last_start != Some(*started)) else {
            return;
        };
        self.last_start = Some(started);

        let Some(since) = self.to_instant(engine.clock(), started) else {
            tracing::warn!(%started, "the application was restarted, but the wall clock was adjusted: its leases will end at the idle limit");
            return;
        };

        tracing::info!(%started, "the application was restarted: the leases of its previous processes will expire after their ttl");
        engine.record_owner_restart(since);
    }

    /// Converts a past wall time to an instant on the boot clock. Returns `None` if the time is in
    /// the future or the wall clock has been adjusted by more than [`MAX_ADJUSTMENT`].
    ///
    /// The result errs on the early side, because a lease that was used after it is spared.
    fn to_instant(&self, clock: &Clock, started: WallTime) -> Option<Instant> {
        // `started` may have been read before or after a small adjustment. The later of the two
        // boot times gives the earlier instant.
        let boot = clock.boot_time();
        let latest_boot = boot.max(self.boot_time);
        let adjustment = latest_boot.saturating_since(boot.min(self.boot_time));

        let since_boot = started
            .saturating_since(latest_boot)
            .saturating_sub(ESTIMATE_ERROR);
        let instant = Instant::default().saturating_add(since_boot);
        (adjustment <= MAX_ADJUSTMENT && instant <= clock.now()).then_some(instant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_dated_early_by_no_more_than_the_uncertainty() {
        let (clock, _) = Clock::manual();
        let adjustment = Duration::from_millis(80);
        let lead = |boot_time| {
            let restarts = RestartTracker {
                boot_time,
                last_start: None,
            };
            let instant = restarts.to_instant(&clock, clock.wall()).unwrap();
            clock.now().saturating_since(instant)
        };

        let boot = clock.boot_time();
        assert_eq!(lead(boot), ESTIMATE_ERROR);
        assert_eq!(lead(boot.minus(adjustment)), ESTIMATE_ERROR);
        // The clock was set back, possibly after the time of the restart was read from it.
        assert_eq!(lead(boot.plus(adjustment)), ESTIMATE_ERROR + adjustment);
    }

    #[test]
    fn a_restart_in_the_future_or_after_a_clock_adjustment_is_ignored() {
        let (clock, _) = Clock::manual();
        let second = Duration::from_secs(1);
        let mut restarts = RestartTracker::new(&clock);

        assert!(restarts.to_instant(&clock, clock.wall()).is_some());
        assert_eq!(restarts.to_instant(&clock, clock.wall().plus(second)), None);

        restarts.boot_time = restarts.boot_time.minus(second);
        assert_eq!(restarts.to_instant(&clock, clock.wall()), None);
    }
}
