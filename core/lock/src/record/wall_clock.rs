//! What a process knows about the true time, if one of its two wall clocks may be wrong.

use std::time::Duration;

/// How far the local wall clock and the server's may differ before marks and `minHold` are refused.
pub const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_mins(1);

/// The bounds of the true time, in milliseconds since the Unix epoch.
///
/// A mark or a `minHold` is stamped from the latest time, and ends by the earliest. One wrong clock
/// can therefore only extend it, and by no more than that clock's error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WallClockBounds {
    /// The true time is not before this.
    pub earliest_ms: i64,
    /// The true time is not after this.
    pub latest_ms: i64,
}

impl WallClockBounds {
    /// Returns the bounds for a clock that is trusted.
    pub const fn exact(wall_ms: i64) -> Self {
        Self {
            earliest_ms: wall_ms,
            latest_ms: wall_ms,
        }
    }

    /// Returns the earliest time, given that `stamped_ms` has passed. A clock that is far behind
    /// that stamp must be the wrong one, so the other one counts.
    pub(super) fn earliest_after(self, stamped_ms: i64) -> i64 {
        // The stamp itself may be ahead by the largest difference.
        let behind_ms = u64::try_from(stamped_ms.saturating_sub(self.earliest_ms)).unwrap_or(0);
        if Duration::from_millis(behind_ms) > MAX_CLOCK_DIFFERENCE * 2 {
            self.latest_ms
        } else {
            self.earliest_ms
        }
    }
}
