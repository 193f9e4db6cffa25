//! Measures for how long a busy machine keeps threads from running.
//!
//! A test widens its bounds for speed by this time, and never those for safety. So it is strict on an idle machine, and does not fail on a
//! busy one.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use pawl_kit::clock::Clock;

/// How long the measuring thread sleeps. It counts as stalled if it wakes more than this much too late.
const SLEEP: Duration = Duration::from_millis(2);

static STALLED_US: AtomicU64 = AtomicU64::new(0);

/// The measuring thread, which ends with the process.
static METER: LazyLock<thread::JoinHandle<()>> = LazyLock::new(|| {
    thread::spawn(|| {
        let clock = Clock::system();
        loop {
            let before = clock.now();
            thread::sleep(SLEEP);
            let late = clock.now().saturating_since(before).saturating_sub(SLEEP);
            if late > SLEEP {
                let micros = u64::try_from(late.as_micros()).unwrap_or(u64::MAX);
                STALLED_US.fetch_add(micros, Ordering::Relaxed);
            }
        }
    })
});

/// The stalls since an instant.
#[derive(Clone, Copy, Debug)]
pub struct Stalls(u64);

impl Stalls {
    /// Begins to count.
    pub fn from_now() -> Self {
        LazyLock::force(&METER);
        Self(STALLED_US.load(Ordering::Relaxed))
    }

    /// Their sum. Prints it unless it is zero.
    pub fn sum(self) -> Duration {
        let sum = Duration::from_micros(STALLED_US.load(Ordering::Relaxed) - self.0);
        if !sum.is_zero() {
            println!("the machine is busy: it stalled for {sum:?}");
        }
        sum
    }
}
