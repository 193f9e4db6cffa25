//! Polling for a condition.

use std::{fmt::Debug, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use super::{HANG_TIMEOUT, TIMEOUT};

const DEFAULT_INTERVAL: Duration = Duration::from_millis(10);

/// Repeats a check until it succeeds. Created by [`wait_for`].
#[derive(Clone, Copy, Debug)]
#[must_use = "nothing is polled until `until` or `until_ok` is awaited"]
pub struct Poller<'a> {
    description: &'a str,
    timeout: Duration,
    interval: Duration,
}

/// Creates a [`Poller`] that checks every 10 ms for up to [`TIMEOUT`].
///
/// `description` completes the panic message "timed out waiting for ...".
pub fn wait_for(description: &str) -> Poller<'_> {
    Poller {
        description,
        timeout: TIMEOUT,
        interval: DEFAULT_INTERVAL,
    }
}

impl Poller<'_> {
    /// Sets how long the check may keep failing. A check that is in progress at that time may still
    /// succeed.
    pub fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the pause between two checks.
    pub fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// Polls until `condition` returns true.
    ///
    /// # Panics
    /// If it still returns false after the timeout.
    pub async fn until(self, mut condition: impl AsyncFnMut() -> bool) {
        self.until_ok(async || condition().await.then_some(()).ok_or(false))
            .await;
    }

    /// Polls until `check` returns `Ok`, and returns that value.
    ///
    /// # Panics
    /// If it still returns an error after the timeout. The message includes that error.
    pub async fn until_ok<T, E: Debug>(self, mut check: impl AsyncFnMut() -> Result<T, E>) -> T {
        let description = self.description;
        let start = Instant::now();

        loop {
            let Ok(result) = timeout(HANG_TIMEOUT, check()).await else {
                panic!("a check hung while waiting for {description}");
            };
            match result {
                Ok(value) => return value,
                Err(last) => assert!(
                    start.elapsed() < self.timeout,
                    "timed out after {:?} waiting for {description}; last result: {last:?}",
                    self.timeout
                ),
            }
            sleep(self.interval).await;
        }
    }
}
