//! Restarts of the application.
//!
//! The sidecar renews a lease until its owner releases it, so the key of an application that crashed would be held for as
//! long as the policy lets a lease be idle. The kubelet knows when containers start, and the operator passes it on.

use std::time::Duration;

use pawl_kit::clock::{Clock, WallTime};
use pawl_lock::Instant;

use crate::engine::Engine;

/// By how much two estimates of the same instant may differ.
const TOLERANCE: Duration = Duration::from_millis(100);

/// The application's last restart.
#[derive(Debug)]
pub(super) struct Restarts {
    /// The start of the boot clock, as the wall clock showed it when the sidecar started.
    boot: WallTime,
    last: Option<WallTime>,
}

impl Restarts {
    pub(super) fn new(clock: &Clock) -> Self {
        Self {
            boot: clock.boot(),
            last: None,
        }
    }

    /// Tells the engine that the oldest process of the application runs since `started`, in whole seconds of the wall clock.
    /// If that clock was set since the sidecar started, the instant is unknown, and nothing happens.
    pub(super) fn note(&mut self, engine: &Engine, started: Option<WallTime>) {
        let Some(started) = started.filter(|started| self.last != Some(*started)) else {
            return;
        };
        self.last = Some(started);
        let Some(since) = self.instant(engine.clock(), started) else {
            tracing::warn!(%started, "the application was restarted, but the clock of this machine was set: its leases end as idle ones");
            return;
        };
        tracing::info!(%started, "the application was restarted: leases of its earlier processes end after their ttl");
        engine.owners_began(since);
    }

    /// The instant of a past time of the wall clock, or a little earlier.
    fn instant(&self, clock: &Clock, started: WallTime) -> Option<Instant> {
        let boot = clock.boot();
        let moved = boot.max(self.boot).saturating_since(boot.min(self.boot));
        let since_boot = started.saturating_since(boot).saturating_sub(TOLERANCE);
        let instant = Instant::default().saturating_add(since_boot);
        (moved <= TOLERANCE && instant <= clock.now()).then_some(instant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_counts_neither_in_the_future_nor_after_the_clock_was_set() {
        let (clock, second) = (Clock::manual().0, Duration::from_secs(1));
        let mut restarts = Restarts::new(&clock);
        assert!(restarts.instant(&clock, clock.wall()).is_some());
        assert_eq!(restarts.instant(&clock, clock.wall().plus(second)), None);
        restarts.boot = restarts.boot.minus(second);
        assert_eq!(restarts.instant(&clock, clock.wall()), None);
    }
}
