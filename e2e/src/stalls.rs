//! Measures how long a busy machine keeps threads from running.
//!
//! A test adds this time to its performance bounds, but never to its safety bounds. The test is
//! then strict on an idle machine, and does not fail spuriously on a busy one.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use pawl_kit::clock::Clock;

/// How long the measuring thread sleeps. A wake-up that is late by more than this counts as a
/// stall.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

/// The total duration of all stalls so far, in microseconds.
static STALLED_US: AtomicU64 = AtomicU64::new(0);

/// The measuring thread, which runs until the process exits.
static METER_THREAD: LazyLock<thread::JoinHandle<()>> = LazyLock::new(|| {
    thread::spawn(|| {
        let clock = Clock::system();
        loop {
            let before = clock.now();
            thread::sleep(SAMPLE_INTERVAL);

            let late = clock
                .now()
                .saturating_since(before)
                .saturating_sub(SAMPLE_INTERVAL);
            if late > SAMPLE_INTERVAL {
                let micros = u64::try_from(late.as_micros()).unwrap_or(u64::MAX);
                STALLED_US.fetch_add(micros, Ordering::Relaxed);
            }
        }
    })
});

/// Adds up the machine's stalls from the moment the meter is started.
#[derive(Clone, Copy, Debug)]
pub struct StallMeter {
    /// The value of [`STALLED_US`] when the meter was started.
    initial_us: u64,
}

impl StallMeter {
    /// Starts a measurement. The first call also spawns the measuring thread.
    pub fn start() -> Self {
        LazyLock::force(&METER_THREAD);
        Self {
            initial_us: STALLED_US.load(Ordering::Relaxed),
        }
    }

    /// Returns the total duration of the stalls since [`Self::start`], and prints it unless it is
    /// zero.
    pub fn total(self) -> Duration {
        let total = Duration::from_micros(STALLED_US.load(Ordering::Relaxed) - self.initial_us);
        if !total.is_zero() {
            println!("the machine is busy: it stalled for {total:?}");
        }
        total
    }
}
