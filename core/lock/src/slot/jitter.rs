//! Randomized delays for retries and polls. The generator is seeded from a hold id, so that tests
//! are reproducible.

use std::time::Duration;

use super::event::Backoff;
use crate::name::HoldId;

/// The backoff between abandon calls. It is short enough that the next caller waits less than a
/// second once the backend has recovered.
pub(super) const ABANDON_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(50),
    max: Duration::from_millis(400),
    factor: 2,
    is_jittered: true,
};

/// A SplitMix64 generator ("Fast splittable pseudorandom number generators", OOPSLA 2014), which is
/// good enough to spread out retries.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Jitter(u64);

impl Jitter {
    pub(super) const fn from_hold_id(id: HoldId) -> Self {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "both halves go into the seed"
        )]
        let seed = (id.bits() ^ (id.bits() >> 64)) as u64;
        Self(seed)
    }

    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns the delay after `failures` consecutive failures, counted from 1. Without jitter this
    /// is the exponentially growing bound. With jitter it is 1 ms plus a random time below that
    /// bound.
    pub(super) fn backoff_delay(&mut self, backoff: Backoff, failures: u32) -> Duration {
        let growth = backoff
            .factor
            .max(1)
            .saturating_pow(failures.saturating_sub(1));
        let bound = backoff.initial.saturating_mul(growth).min(backoff.max);
        let micros = u64::try_from(bound.as_micros())
            .unwrap_or(u64::MAX)
            .max(1_000);

        if !backoff.is_jittered {
            return Duration::from_micros(micros);
        }
        Duration::from_micros(1_000 + self.next_u64() % micros)
    }

    /// Returns `interval` shortened at random by up to a quarter, so that sidecars do not all poll
    /// at the same time.
    pub(super) fn poll_delay(&mut self, interval: Duration) -> Duration {
        interval.saturating_sub(self.below(interval / 4))
    }

    /// Returns a random duration from zero up to, but not including, `bound`.
    pub(super) fn below(&mut self, bound: Duration) -> Duration {
        let micros = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX).max(1);
        Duration::from_micros(self.next_u64() % micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff {
        initial: Duration::from_millis(50),
        max: Duration::from_secs(2),
        factor: 2,
        is_jittered: true,
    };

    #[test]
    fn jittered_delays_cover_the_range_up_to_the_bound() {
        let mut jitter = Jitter::from_hold_id(HoldId::from_bits(7));
        for failures in 1..40 {
            let bound = (BACKOFF.initial * 2_u32.saturating_pow(failures - 1).min(1 << 10))
                .min(BACKOFF.max);
            let delays: Vec<_> = (0..200)
                .map(|_| jitter.backoff_delay(BACKOFF, failures))
                .collect();

            assert!(
                delays
                    .iter()
                    .all(|delay| *delay <= bound + Duration::from_millis(1))
            );
            assert!(
                delays.iter().any(|delay| *delay < bound / 4),
                "some delays are well below the bound"
            );
            assert!(
                delays.iter().any(|delay| *delay > bound / 2),
                "some delays are close to the bound"
            );
        }
    }

    #[test]
    fn delays_without_jitter_equal_the_bound() {
        let mut jitter = Jitter::from_hold_id(HoldId::from_bits(8));
        let backoff = Backoff {
            is_jittered: false,
            ..BACKOFF
        };

        let delays =
            [1, 2, 3, 6, 7, 40].map(|failures| jitter.backoff_delay(backoff, failures).as_millis());
        assert_eq!(delays, [50, 100, 200, 1_600, 2_000, 2_000]);
    }

    #[test]
    fn poll_delays_never_exceed_the_interval() {
        let mut jitter = Jitter::from_hold_id(HoldId::from_bits(9));
        let interval = Duration::from_secs(1);
        for _ in 0..1_000 {
            let delay = jitter.poll_delay(interval);
            assert!(delay <= interval && delay >= interval * 3 / 4);
        }
    }
}
