//! The clock seam: the only code that reads the system's clocks.
//!
//! Lock decisions depend on [`pawl_lock::Instant`], nanoseconds of `CLOCK_BOOTTIME`. It never goes back, and it counts
//! the time in which the machine was suspended, so a holder that was suspended finds that its deadline has passed. Wall
//! time ([`WallTime`]) may jump and is for display only.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use pawl_lock::Instant;
use rustix::time::{ClockId, clock_gettime};
use serde::{Serialize, Serializer};
use tokio::sync::watch;

/// The longest time for which [`Clock::sleep_until`] sleeps before it reads the boot clock again.
const RECHECK: Duration = Duration::from_secs(1);

/// The start of a manual clock. It is not zero, so that a test can use earlier instants.
const MANUAL_START: Duration = Duration::from_hours(1);

/// The wall time that a manual clock shows at its start: 2026-01-01T00:00:00Z.
const MANUAL_WALL_START: i64 = 1_767_225_600;

/// A clock. Cheap to clone; all clones of a manual clock show the same time.
#[derive(Clone)]
pub struct Clock(Source);

#[derive(Clone)]
enum Source {
    System,
    /// Nanoseconds since boot, as the [`ManualClockHandle`] sets them.
    Manual(watch::Receiver<u64>),
    Simulated(Arc<dyn Fn() -> Instant + Send + Sync>),
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now()).finish()
    }
}

/// Moves a manual clock. After it is dropped the clock stands still.
#[derive(Debug)]
pub struct ManualClockHandle(watch::Sender<u64>);

/// How often the clocks are read for one estimate of the wall time.
const MAX_READS: usize = 8;
/// Reading the clocks takes less than this if nothing interrupts it.
const UNINTERRUPTED: Duration = Duration::from_micros(50);

impl Clock {
    /// The machine's clock: `CLOCK_BOOTTIME`, see `clock_gettime(2)`.
    pub const fn system() -> Self {
        Self(Source::System)
    }

    /// A clock for tests that only its [`ManualClockHandle`] moves. It starts one hour after boot, at 2026-01-01T00:00:00Z.
    pub fn manual() -> (Self, ManualClockHandle) {
        let (hand, shown) = watch::channel(nanos(MANUAL_START));
        (Self(Source::Manual(shown)), ManualClockHandle(hand))
    }

    /// A clock for simulations that shows what `now` returns. Its wall time begins in 1970.
    pub fn simulated(now: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        Self(Source::Simulated(Arc::new(now)))
    }

    /// The current instant, for lock decisions. It never goes back, and it counts suspended time.
    pub fn now(&self) -> Instant {
        match &self.0 {
            Source::System => {
                let time = clock_gettime(ClockId::Boottime);
                let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
                let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
                Instant::from_nanos(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
            }
            Source::Manual(shown) => Instant::from_nanos(*shown.borrow()),
            Source::Simulated(now) => now(),
        }
    }

    /// The wall time. It may jump, so no lease may depend on it.
    pub fn wall(&self) -> WallTime {
        match &self.0 {
            Source::System => WallTime(jiff::Timestamp::now()),
            Source::Manual(shown) => {
                let passed = Duration::from_nanos(*shown.borrow()).saturating_sub(MANUAL_START);
                let start = jiff::Timestamp::from_second(MANUAL_WALL_START);
                WallTime(start.unwrap_or(jiff::Timestamp::UNIX_EPOCH)).plus(passed)
            }
            Source::Simulated(now) => {
                WallTime(jiff::Timestamp::UNIX_EPOCH).plus(Duration::from_nanos(now().as_nanos()))
            }
        }
    }

    /// An estimate of the wall time at the instant `at`. Estimates of one instant agree within a fraction of a millisecond, unless
    /// the wall clock is set.
    pub fn wall_at(&self, at: Instant) -> WallTime {
        // The thread may be interrupted between reading the two clocks, and the estimate would be wrong by that time.
        let mut closest: Option<(Duration, WallTime, Instant)> = None;
        for _ in 0..MAX_READS {
            let before = self.now();
            let wall = self.wall();
            let after = self.now();
            let between = after.saturating_since(before);
            if closest.is_none_or(|(known, ..)| between < known) {
                closest = Some((between, wall, after));
            }
            if between < UNINTERRUPTED {
                break;
            }
        }
        let (_, wall, now) = closest.unwrap_or_else(|| (Duration::ZERO, self.wall(), self.now()));
        wall.plus(at.saturating_since(now))
    }

    /// The wall time at which the boot clock started. It changes only when the wall clock is set.
    pub fn boot(&self) -> WallTime {
        let now = self.now();
        self.wall_at(now)
            .minus(Duration::from_nanos(now.as_nanos()))
    }

    /// Waits until this clock shows `deadline` or later. Returns at once if it already does.
    ///
    /// Tokio's timers run on `CLOCK_MONOTONIC`, which stands still while the machine is suspended. So this sleeps for
    /// at most a second at a time and then reads the boot clock. It never returns early, and after a suspension it
    /// returns at most a second late. The caller must read [`Clock::now`] again afterwards and must not assume that it
    /// is the deadline.
    ///
    /// Cancel safe: its only state is the deadline.
    pub async fn sleep_until(&self, deadline: Instant) {
        match &self.0 {
            Source::System | Source::Simulated(_) => loop {
                let left = deadline.saturating_since(self.now());
                if left.is_zero() {
                    return;
                }
                tokio::time::sleep(left.min(RECHECK)).await;
            },
            Source::Manual(shown) => {
                let mut shown = shown.clone();
                let reached = shown
                    .wait_for(|nanos| *nanos >= deadline.as_nanos())
                    .await
                    .is_ok();
                if !reached {
                    // Without its hand the clock never reaches this instant.
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// Waits for `by` on this clock, counted from the call. Cancel safe. See [`Clock::sleep_until`].
    pub fn sleep(&self, by: Duration) -> impl Future<Output = ()> + Send + 'static {
        let clock = self.clone();
        let deadline = clock.now().saturating_add(by);
        async move { clock.sleep_until(deadline).await }
    }
}

impl ManualClockHandle {
    /// Moves the clock ahead by `by`, and wakes the sleepers whose deadline it reaches.
    pub fn advance(&self, by: Duration) {
        self.0
            .send_modify(|shown| *shown = shown.saturating_add(nanos(by)));
    }
}

/// A wall time in UTC, displayed as RFC 3339 with milliseconds: `2026-01-01T00:00:00.000Z`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WallTime(jiff::Timestamp);

impl WallTime {
    /// This time plus `by`; saturates at the end of the range (year 9999).
    #[must_use]
    pub fn plus(self, by: Duration) -> Self {
        Self(self.0.saturating_add(by).unwrap_or(jiff::Timestamp::MAX))
    }

    /// This time minus `by`; saturates at the start of the range.
    #[must_use]
    pub fn minus(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(by).unwrap_or(jiff::Timestamp::MIN))
    }

    /// The time from `earlier` until this one; zero if it is not earlier.
    pub fn saturating_since(self, earlier: Self) -> Duration {
        Duration::try_from(self.0.duration_since(earlier.0)).unwrap_or_default()
    }

    /// The format of HTTP headers, `Sun, 06 Nov 1994 08:49:37 GMT` (RFC 9110, 5.6.7); empty outside the years 0 to
    /// 9999.
    pub fn to_http_date(self) -> String {
        jiff::fmt::rfc2822::DateTimePrinter::new()
            .timestamp_to_rfc9110_string(&self.0)
            .unwrap_or_default()
    }

    /// Milliseconds since 1970; may be negative.
    pub fn unix_millis(self) -> i64 {
        self.0.as_millisecond()
    }

    /// Seconds since 1970, for metrics; may be negative.
    pub fn unix_seconds(self) -> i64 {
        self.0.as_second()
    }
}

impl FromStr for WallTime {
    type Err = jiff::Error;

    /// Reads RFC 3339.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl fmt::Display for WallTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}", self.0)
    }
}

impl Serialize for WallTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_is_the_boot_clock_and_never_goes_back() {
        let clock = Clock::system();
        let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
        let uptime: f64 = uptime.split(' ').next().unwrap().parse().unwrap();
        let shown = Duration::from_nanos(clock.now().as_nanos()).as_secs_f64();
        assert!(
            (shown - uptime).abs() < 2.0,
            "{shown} against /proc/uptime {uptime}"
        );
        let mut last = clock.now();
        for _ in 0..10_000 {
            let next = clock.now();
            assert!(next >= last);
            last = next;
        }
    }

    /// A test cannot suspend the machine. Instead, a time namespace sets the boot clock a day ahead of the monotonic
    /// clock, as a suspension of a day would. /proc/uptime shows the boot clock.
    #[test]
    fn time_spent_suspended_counts() {
        let output = std::process::Command::new("unshare")
            .args(["--user", "--map-root-user", "--time", "--boottime", "86400"])
            .arg(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "clock::tests::the_system_clock_is_the_boot_clock_and_never_goes_back",
            ])
            .output()
            .expect("unshare of the package util-linux");
        let text = String::from_utf8_lossy(&output.stdout);
        let failed = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "needs user and time namespaces: {failed}{text}"
        );
        assert!(text.contains("1 passed"), "{text}");
    }

    #[tokio::test]
    async fn sleeping_on_the_system_clock_never_ends_early() {
        let clock = Clock::system();
        for millis in [0, 1, 7, 30] {
            let deadline = clock.now().saturating_add(Duration::from_millis(millis));
            clock.sleep_until(deadline).await;
            assert!(clock.now() >= deadline);
        }
    }

    #[tokio::test]
    async fn a_manual_clock_moves_only_by_its_hand() {
        let (clock, hand) = Clock::manual();
        let start = clock.now();
        let mut sleeper = tokio::task::JoinSet::new();
        sleeper.spawn(clock.sleep(Duration::from_secs(10)));
        hand.advance(Duration::from_millis(9_999));
        tokio::task::yield_now().await;
        assert!(sleeper.try_join_next().is_none());
        assert_eq!(
            clock.now().saturating_since(start),
            Duration::from_millis(9_999)
        );
        hand.advance(Duration::from_millis(1));
        sleeper.join_next().await.unwrap().unwrap();
        assert_eq!(clock.now().saturating_since(start), Duration::from_secs(10));
    }

    /// More threads than processors interrupt each other between any two lines.
    #[test]
    fn estimates_of_an_instant_agree_on_a_busy_machine() {
        let clock = Clock::system();
        let at = clock.now().saturating_add(Duration::from_mins(1));
        let threads = std::thread::available_parallelism().map_or(4, usize::from) * 4;
        let estimate = || {
            let start = clock.now();
            let mut seen = (i64::MAX, i64::MIN);
            while clock.now().saturating_since(start) < Duration::from_millis(300) {
                let estimate = clock.wall_at(at).unix_millis();
                seen = (seen.0.min(estimate), seen.1.max(estimate));
            }
            seen
        };
        let seen: Vec<(i64, i64)> = std::thread::scope(|scope| {
            let running: Vec<_> = (0..threads).map(|_| scope.spawn(estimate)).collect();
            running
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .collect()
        });
        let first = seen.iter().map(|seen| seen.0).min().unwrap();
        let last = seen.iter().map(|seen| seen.1).max().unwrap();
        assert!(last - first <= 1, "{} ms apart", last - first);
    }

    #[test]
    fn wall_time_is_rfc_3339_in_utc_with_milliseconds() {
        let (clock, hand) = Clock::manual();
        assert_eq!(clock.wall().to_string(), "2026-01-01T00:00:00.000Z");
        hand.advance(Duration::from_micros(61_234_567));
        assert_eq!(clock.wall().to_string(), "2026-01-01T00:01:01.234Z");
        assert_eq!(clock.wall().to_http_date(), "Thu, 01 Jan 2026 00:01:01 GMT");
        let later = clock.now().saturating_add(Duration::from_secs(1));
        assert_eq!(
            serde_json::to_string(&clock.wall_at(later)).unwrap(),
            r#""2026-01-01T00:01:02.234Z""#
        );
        let passed = Duration::from_micros(61_234_567);
        assert_eq!(
            clock.wall().minus(passed).to_string(),
            "2026-01-01T00:00:00.000Z"
        );
        assert_eq!(
            clock.wall().plus(Duration::MAX).to_string().get(..4),
            Some("9999")
        );
        let boot = clock.boot();
        hand.advance(Duration::from_secs(5));
        assert_eq!(clock.boot(), boot);
        let since_boot = Duration::from_nanos(clock.now().as_nanos());
        assert_eq!(clock.wall().saturating_since(boot), since_boot);
        assert_eq!(boot.saturating_since(clock.wall()), Duration::ZERO);
        let read: WallTime = "2026-01-01T00:01:06.234567Z".parse().unwrap();
        assert_eq!(read, clock.wall());
        let now = Clock::system().wall().unix_seconds();
        assert!(now > MANUAL_WALL_START - 86_400 * 365, "{now}");
    }
}
