//! Adapts the number of renewals in flight to what a backend can serve.
//!
//! A server that gets more calls than it can serve within their timeout still works on all of them,
//! but every response comes too late. The window prevents this as TCP does (RFC 5681): it halves
//! when renewals time out, and grows while they succeed. Slow responses alone do not shrink it,
//! because a distant server needs a large window.

use std::time::Duration;

use pawl_lock::Instant;

/// While responses are slow, the window grows by one after this many of them.
const SLOW_RESPONSES_PER_STEP: u32 = 16;
/// For how many call timeouts the backend counts as slow after a slow renewal.
const SLOW_FOR_TIMEOUTS: u32 = 3;

/// A renewal that has succeeded, or that has failed while other calls succeeded. A backend that
/// does not respond at all is unreachable, which says nothing about its capacity.
#[derive(Clone, Copy, Debug)]
pub(super) struct RenewalSample {
    pub(super) started_at: Instant,
    pub(super) is_success: bool,
    /// The number of renewals that were in flight, including this one.
    pub(super) in_flight: usize,
}

/// How many renewals one backend may have in flight, and how long they take.
#[derive(Debug)]
pub(super) struct RenewalWindow {
    size: usize,
    min_size: usize,
    max_size: usize,
    halved_at: Instant,
    slow_responses: u32,
    slow_until: Instant,
    /// The duration of the last slow renewal, which may have timed out.
    slow_latency: Duration,
    /// The duration of the last successful renewal.
    latency: Duration,
}

impl RenewalWindow {
    pub(super) fn new(min_size: usize, max_size: usize) -> Self {
        Self {
            size: max_size,
            min_size,
            max_size,
            halved_at: Instant::default(),
            slow_responses: 0,
            slow_until: Instant::default(),
            slow_latency: Duration::ZERO,
            latency: Duration::ZERO,
        }
    }

    pub(super) const fn size(&self) -> usize {
        self.size
    }

    /// Returns whether a recent renewal took more than half of the call timeout.
    fn is_slow(&self, now: Instant) -> bool {
        now < self.slow_until
    }

    /// Returns how long renewals take, unless they are fast.
    pub(super) fn high_latency(&self, now: Instant, call_timeout: Duration) -> Option<Duration> {
        if self.is_slow(now) {
            return Some(self.slow_latency);
        }
        (!is_fast(self.latency, call_timeout)).then_some(self.latency)
    }

    /// Returns how much time a hold must have left for its renewal to be likely to succeed.
    pub(super) fn margin(&self, call_timeout: Duration) -> Duration {
        (self.latency + self.latency / 4).max(call_timeout / 2)
    }

    /// Records a renewal that has finished at `now`.
    pub(super) fn record(&mut self, now: Instant, sample: RenewalSample, call_timeout: Duration) {
        let elapsed = now.saturating_since(sample.started_at);
        let is_slow = elapsed > call_timeout / 2;
        if is_slow {
            self.slow_until = now.saturating_add(call_timeout * SLOW_FOR_TIMEOUTS);
            self.slow_latency = elapsed;
        }

        if sample.is_success {
            self.latency = elapsed;
            self.grow(is_fast(elapsed, call_timeout));
            return;
        }

        // The renewals that were sent before the last halving belong to the same congestion.
        if is_slow && sample.started_at >= self.halved_at && sample.in_flight > self.min_size {
            self.size = (sample.in_flight / 2).max(self.min_size).min(self.size);
            self.halved_at = now;
        }
    }

    fn grow(&mut self, is_fast: bool) {
        self.slow_responses += 1;
        if is_fast || self.slow_responses >= SLOW_RESPONSES_PER_STEP {
            self.slow_responses = 0;
            self.size = (self.size + 1).min(self.max_size);
        }
    }
}

fn is_fast(latency: Duration, call_timeout: Duration) -> bool {
    latency <= call_timeout / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn record(window: &mut RenewalWindow, [start_ms, end_ms]: [u64; 2], is_success: bool) {
        let at = |millis: u64| Instant::from_nanos(millis * 1_000_000);
        let sample = RenewalSample {
            started_at: at(start_ms),
            is_success,
            in_flight: window.size(),
        };
        window.record(at(end_ms), sample, TIMEOUT);
    }

    #[test]
    fn the_timeouts_of_one_congestion_halve_the_window_once() {
        let mut window = RenewalWindow::new(8, 1_024);
        record(&mut window, [1_000, 3_000], false);
        record(&mut window, [1_500, 3_500], false);
        assert_eq!(window.size(), 512);

        record(&mut window, [3_000, 5_000], false);
        assert_eq!(window.size(), 256);
    }

    #[test]
    fn neither_a_slow_response_nor_a_quick_error_shrinks_the_window() {
        let mut window = RenewalWindow::new(8, 1_024);
        record(&mut window, [1_000, 2_900], true);
        record(&mut window, [3_000, 3_001], false);

        assert_eq!(window.size(), 1_024);
        assert!(window.margin(TIMEOUT) > Duration::from_millis(1_900));
    }

    #[test]
    fn the_window_grows_quickly_only_while_responses_are_fast() {
        let mut window = RenewalWindow::new(8, 1_024);
        record(&mut window, [1_000, 3_000], false);

        (0..512).for_each(|_| record(&mut window, [3_000, 4_000], true));
        assert_eq!(window.size(), 544);
        (0..512).for_each(|_| record(&mut window, [4_000, 4_010], true));
        assert_eq!(window.size(), 1_024);
    }
}
