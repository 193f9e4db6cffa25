//! The clocks on which deadlines count, and timers that follow them.

use std::future::{pending, poll_fn};
use std::ops::{Add, Sub};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Sleep;

/// The longest duration that the API can express, which is more than eleven years.
pub(crate) const MAX_DURATION: Duration = Duration::from_hours(99_999);

/// Tokio's timers stop while the machine is suspended, so a timer reads the boot clock this often.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(any(target_os = "linux", target_os = "android"))]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// On macOS and OpenBSD, this clock includes the time spent suspended.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// An instant of one [`Clock`]. Arithmetic limits a duration to [`MAX_DURATION`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(tokio::time::Instant);

impl Instant {
    /// Returns the time since `earlier`, or zero if that is the later instant.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration.min(MAX_DURATION))
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration.min(MAX_DURATION))
    }
}

/// A monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Clock {
    /// Keeps running while the machine is suspended (invariant: Local deadlines). It counts from an
    /// arbitrary origin, so that both clocks have the same type of instant.
    Boot { origin: Instant },
    /// Tokio's clock, which an application's tests can pause. Only the test double uses it.
    Runtime,
}

impl Clock {
    pub(crate) fn boot() -> Self {
        Self::Boot {
            origin: Self::Runtime.now(),
        }
    }

    pub(crate) fn now(self) -> Instant {
        match self {
            Self::Boot { origin } => {
                let since_boot = Duration::try_from(clock_gettime(BOOT_CLOCK));
                Instant(origin.0 + since_boot.expect("a monotonic clock is never negative"))
            }
            Self::Runtime => Instant(tokio::time::Instant::now()),
        }
    }

    /// Returns the time until `instant`, or zero if it has passed.
    pub(crate) fn until(self, instant: Instant) -> Duration {
        instant.since(self.now())
    }

    pub(crate) async fn sleep(self, duration: Duration) {
        let wake_at = self.now() + duration;
        self.timeout_at(wake_at, pending::<()>()).await;
    }

    /// Returns the output of `future`, or `None` if `deadline` comes first.
    pub(crate) async fn timeout_at<T>(
        self,
        deadline: Instant,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = pin!(future);
        let mut timer = None;

        poll_fn(|cx| {
            // Read the clock first. A pause then cannot hide an output that was ready in time.
            let has_expired = self.now() >= deadline;
            match future.as_mut().poll(cx) {
                Poll::Ready(output) => return Poll::Ready(Some(output)),
                Poll::Pending if has_expired => return Poll::Ready(None),
                Poll::Pending => {}
            }

            // Only a future that has to wait needs a timer, and its request is on its way by now.
            let timer = timer.get_or_insert_with(|| Timer::new(self));
            if timer.poll_until(deadline, cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }
}

/// Wakes a task at an instant of a [`Clock`].
pub(crate) struct Timer {
    clock: Clock,
    sleep: Pin<Box<Sleep>>,
}

impl Timer {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            sleep: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    /// Reads the clock, and schedules a wake-up unless it has reached `instant`.
    pub(crate) fn poll_until(&mut self, instant: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let remaining = self.clock.until(instant);
        if remaining.is_zero() {
            return Poll::Ready(());
        }

        let delay = match self.clock {
            Clock::Boot { .. } => remaining.min(RECHECK_INTERVAL),
            Clock::Runtime => remaining,
        };
        let wake_at = tokio::time::Instant::now() + delay;
        self.sleep.as_mut().reset(wake_at);
        if self.sleep.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_boot_clock_shows_the_uptime() {
        let origin = Clock::Runtime.now();
        let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
        let uptime: f64 = uptime.split(' ').next().unwrap().parse().unwrap();

        let seconds = Clock::Boot { origin }.now().since(origin).as_secs_f64();
        assert!((seconds - uptime).abs() < 60.0, "{seconds}, {uptime}");
    }

    mod user_namespaces {
        /// A test cannot suspend the machine. A time namespace sets the boot clock a day ahead of
        /// the monotonic clock instead, and the test above runs in it.
        #[test]
        #[ignore = "needs user and time namespaces"]
        fn time_spent_suspended_counts() {
            let output = std::process::Command::new("unshare")
                .args(["--user", "--map-root-user", "--time", "--boottime", "86400"])
                .arg(std::env::current_exe().unwrap())
                .args(["--exact", "clock::tests::the_boot_clock_shows_the_uptime"])
                .output()
                .expect("unshare, from the package util-linux, is installed");

            let stdout = String::from_utf8_lossy(&output.stdout);
            assert!(stdout.contains("1 passed"), "{output:?}");
        }
    }
}
