//! Estimates how many calls a server can have in flight without delaying the renewals behind them.
//!
//! A response that took `latency`, to a call that was sent as one of `n`, shows that the server
//! completes at least `n / latency` calls per second (Little's law). The window is the number of
//! calls that it completes at this rate within a target latency. The target grows with the latency
//! of the idle server, so that distance is not mistaken for a queue.
//!
//! A single call cannot tell a distant server from a slow one. The window therefore starts small,
//! and at least doubles with each round trip for which the latency stays the same.

use std::time::Duration;

use pawl_lock::Instant;

/// The window before the first response.
const INITIAL_WINDOW: usize = 4;
/// The smallest window. With so few calls in flight, their latency shows that of an idle server.
pub(super) const MIN_WINDOW: usize = 2;
/// How many calls are sent on the strength of evidence that may be outdated or partial.
pub(super) const SAFE_BURST: usize = 8;
/// The shortest timeout is divided by this for the time that calls may queue at the server. A
/// renewal can take several requests, each of which waits that long.
const QUEUE_DELAY_DIVISOR: u32 = 10;
/// A response that has queued for at most the queue delay divided by this shows spare capacity.
const QUICK_RESPONSE_DIVISOR: u32 = 4;
/// A response within the queue delay divided by this cannot have waited behind slow calls.
const FAST_RESPONSE_DIVISOR: u32 = 10;

/// The timeouts of a backend's calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallTimeouts {
    /// That of the policy's ttl.
    pub(super) default: Duration,
    /// That of the shortest ttl in use, which needs the shortest queue at the server.
    pub(super) shortest: Duration,
}

/// A successful call.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSample {
    pub(super) started_at: Instant,
    /// The number of calls that were in flight when it was sent, including this one.
    pub(super) in_flight: usize,
    /// Whether an earlier call is still in flight.
    pub(super) has_overtaken: bool,
    /// Whether it may have waited behind a renewal, or behind calls that were sent between its own
    /// requests.
    pub(super) had_company: bool,
}

/// What the responses of one backend have shown about its server.
#[derive(Debug)]
pub(super) struct Capacity {
    window: usize,
    max_window: usize,
    idle_latency: Duration,
    /// When the last round trip with slow responses began, unless the server has been quick since.
    slow_round_at: Option<Instant>,
    saturated_until: Instant,
    /// When the window last grew after slow responses.
    grown_at: Instant,
}

impl Capacity {
    pub(super) fn new(max_window: usize) -> Self {
        Self {
            window: INITIAL_WINDOW,
            max_window,
            idle_latency: Duration::ZERO,
            slow_round_at: None,
            saturated_until: Instant::default(),
            grown_at: Instant::default(),
        }
    }

    /// Returns how many calls may be in flight.
    pub(super) const fn window(&self) -> usize {
        self.window
    }

    /// Returns whether the server's speed is what limits the rate of calls.
    pub(super) fn is_saturated(&self, now: Instant) -> bool {
        now < self.saturated_until
    }

    /// Records a call that has succeeded at `now`.
    pub(super) fn record(&mut self, now: Instant, sample: CallSample, timeouts: CallTimeouts) {
        let latency = now.saturating_since(sample.started_at);
        let has_slowed_down = latency > self.idle_latency * 3 / 2;
        let pace = latency / u32::try_from(sample.in_flight).unwrap_or(u32::MAX);
        if sample.in_flight <= MIN_WINDOW && !sample.had_company {
            self.idle_latency = self.idle_latency.max(pace);
        }
        if self.idle_latency.is_zero() || latency < self.idle_latency {
            self.idle_latency = latency;
        }

        let queue_delay = timeouts.shortest / QUEUE_DELAY_DIVISOR;
        let target = (self.idle_latency * 2 + queue_delay).min(timeouts.default / 2);
        if latency > target * 3 / 4 {
            self.record_slow_response(now, sample.started_at, timeouts.default);
        } else if latency <= self.idle_latency * 2 + queue_delay / QUICK_RESPONSE_DIVISOR {
            self.record_quick_response(sample);
        }

        let proven = target.as_nanos() / pace.as_nanos().max(1);
        let mut window = usize::try_from(proven).unwrap_or(usize::MAX);
        if window > self.window && self.is_saturated(now) {
            window = window.min(self.grow_cautiously(now, latency, queue_delay));
        }
        // A few calls prove only a small window. Keep a larger one while the latency is steady.
        if latency <= target && !has_slowed_down {
            window = window.max(self.window);
        }
        self.window = window.clamp(MIN_WINDOW, self.max_window);
    }

    /// Returns how far the window of a saturated server may grow. Calls differ in their cost, and
    /// may go to different shards, so one quick response says little about the others.
    fn grow_cautiously(&mut self, now: Instant, latency: Duration, queue_delay: Duration) -> usize {
        if now >= self.grown_at.saturating_add(queue_delay) {
            self.grown_at = now;
            return self.window + self.window.div_ceil(8);
        }

        // A few slow keys must not block the others.
        if latency < queue_delay / FAST_RESPONSE_DIVISOR {
            return self.window.max(SAFE_BURST);
        }
        self.window
    }

    /// Counts the server as saturated from the second slow round trip on. One stall makes all the
    /// calls of one round trip slow.
    fn record_slow_response(&mut self, now: Instant, started_at: Instant, call_timeout: Duration) {
        if let Some(round_at) = self.slow_round_at {
            if started_at < round_at {
                return;
            }
            if started_at < round_at.saturating_add(call_timeout) {
                self.saturated_until = now.saturating_add(call_timeout);
            }
        }
        self.slow_round_at = Some(now);
    }

    /// Forgets the slow responses once a later call is quick behind several others. Their cause was
    /// then a stall or a late packet, and not the load.
    fn record_quick_response(&mut self, sample: CallSample) {
        let is_later = self.slow_round_at <= Some(sample.started_at);
        let was_loaded = sample.in_flight >= self.window.min(SAFE_BURST) && !sample.has_overtaken;
        if is_later && was_loaded {
            self.slow_round_at = None;
            self.saturated_until = Instant::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);
    const MAX_WINDOW: usize = 256;

    fn at(millis: u64) -> Instant {
        Instant::from_nanos(millis * 1_000_000)
    }

    fn record(capacity: &mut Capacity, [start_ms, end_ms]: [u64; 2], in_flight: usize) {
        let sample = CallSample {
            started_at: at(start_ms),
            in_flight,
            has_overtaken: false,
            had_company: false,
        };
        let timeouts = CallTimeouts {
            default: TIMEOUT,
            shortest: TIMEOUT,
        };
        capacity.record(at(end_ms), sample, timeouts);
    }

    #[test]
    fn a_distant_server_keeps_its_window_until_it_slows_down() {
        let mut capacity = Capacity::new(MAX_WINDOW);
        record(&mut capacity, [0, 50], 1);
        record(&mut capacity, [50, 100], 64);
        record(&mut capacity, [100, 160], 1);
        assert_eq!(capacity.window(), MAX_WINDOW);

        record(&mut capacity, [200, 450], 1);
        assert_eq!(capacity.window(), MIN_WINDOW);
    }

    #[test]
    fn one_stall_is_no_saturation() {
        let mut capacity = Capacity::new(MAX_WINDOW);
        record(&mut capacity, [0, 1], 1);
        record(&mut capacity, [10, 1_000], 50);
        record(&mut capacity, [11, 1_001], 51);
        assert!(!capacity.is_saturated(at(1_001)));

        record(&mut capacity, [1_001, 1_201], 10);
        assert!(capacity.is_saturated(at(1_201)));
        assert!(!capacity.is_saturated(at(3_201)));
    }

    #[test]
    fn saturation_ends_at_a_later_quick_response_under_load() {
        let mut capacity = Capacity::new(MAX_WINDOW);
        record(&mut capacity, [0, 10], 1);
        record(&mut capacity, [10, 210], 20);
        record(&mut capacity, [1_010, 1_210], 20);

        // The first was sent during the slow round, and the second was alone.
        record(&mut capacity, [1_200, 1_211], 20);
        record(&mut capacity, [1_220, 1_230], 1);
        assert!(capacity.is_saturated(at(1_230)));

        record(&mut capacity, [1_230, 1_240], SAFE_BURST);
        assert!(!capacity.is_saturated(at(1_240)));
        assert!(capacity.window() > 100);

        // The next stall is the first again.
        record(&mut capacity, [2_010, 2_210], 20);
        assert!(!capacity.is_saturated(at(2_210)));
    }
}
