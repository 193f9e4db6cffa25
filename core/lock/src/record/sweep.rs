//! The schedule and the progress of sweeps (the deletion of unused records), which all processes of
//! a scope share.
//!
//! The schedule compares wall times. If those are wrong, sweeps start too early or run side by
//! side, which costs only requests.
//!
//! All limits derive from `unused_after`, the time for which the record of a free key is kept.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Additions, FORMAT_VERSION, RecordCodec, codec};

/// The shortest interval between sweeps, unless `unused_after` is very short.
const MIN_INTERVAL: Duration = Duration::from_mins(1);

/// How long a sweep may report no progress before another process continues it.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How many long-lived records sweeps may read in half of `unused_after`. More of them stretch the
/// interval.
const KEPT_PER_INTERVAL: u32 = 60;

/// The largest factor by which long-lived records stretch the interval.
const MAX_STRETCH: u32 = 60;

/// The stored state of the current or the last sweep.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SweepRecord {
    format: u32,
    /// When the sweep last reported progress, or ended, in milliseconds since the Unix epoch.
    pub written_ms: i64,
    /// The time from the end of one sweep to the start of the next.
    #[serde(rename = "intervalMs", with = "codec::millis")]
    interval: Duration,
    is_running: bool,
    /// The store's cursor of the next page, or `None` for the first.
    pub cursor: Option<String>,
    /// The number of long-lived records that the sweep has found, such as those with marks.
    pub kept: u32,
    /// The number of unused records that the sweep has found.
    pub unused: u32,
    #[serde(flatten)]
    additions: Additions,
}

impl RecordCodec for SweepRecord {}

impl Default for SweepRecord {
    fn default() -> Self {
        Self {
            format: FORMAT_VERSION,
            written_ms: 0,
            interval: Duration::ZERO,
            is_running: false,
            cursor: None,
            kept: 0,
            unused: 0,
            additions: Additions::new(),
        }
    }
}

impl SweepRecord {
    /// Returns the shortest interval between two sweeps.
    pub fn min_interval(unused_after: Duration) -> Duration {
        MIN_INTERVAL.min(unused_after / 2)
    }

    /// Returns the time until the next sweep may start, or an unfinished one may be continued.
    pub fn due_in(&self, wall_ms: i64, unused_after: Duration) -> Duration {
        let delay = if self.is_running {
            STALL_TIMEOUT.min(Self::min_interval(unused_after))
        } else {
            self.clamp(self.interval, unused_after)
        };

        // A time far in the future also makes a sweep due. Otherwise one wrong clock could stop all
        // sweeps.
        delay.saturating_sub(Duration::from_millis(wall_ms.abs_diff(self.written_ms)))
    }

    /// Starts a new sweep, unless there is an unfinished one.
    pub fn start(&mut self) {
        if !self.is_running {
            self.is_running = true;
            self.cursor = None;
            self.kept = 0;
            self.unused = 0;
        }
    }

    /// Ends the sweep, and chooses the interval until the next one.
    ///
    /// The interval tends towards the point at which a sweep deletes as many records as it keeps.
    /// So both the unused records and the wasted reads stay proportional to what is in use.
    pub fn finish(&mut self, unused_after: Duration) {
        let interval = if self.unused > self.kept {
            self.interval / 2
        } else {
            self.interval.saturating_mul(2)
        };

        self.interval = self.clamp(interval, unused_after);
        self.is_running = false;
        self.cursor = None;
    }

    fn clamp(&self, interval: Duration, unused_after: Duration) -> Duration {
        let stretch = (self.kept / KEPT_PER_INTERVAL).clamp(1, MAX_STRETCH);
        interval.clamp(Self::min_interval(unused_after), unused_after / 2 * stretch)
    }
}
