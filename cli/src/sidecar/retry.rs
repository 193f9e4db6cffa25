//! Retries requests while the sidecar or its backend is unavailable.

use std::{thread, time::Duration};

use pawl_lock::Instant;
use serde::de::DeserializeOwned;

use super::{RESPONSE_TIMEOUT, SidecarClient};
use crate::{clock, duration, error::CliError, print_stderr};

/// How long a request may fail before that is reported. A sidecar that is starting needs less.
const REPORT_DELAY: Duration = Duration::from_secs(1);

impl SidecarClient<'_> {
    pub(crate) fn backoff(&self) -> RetryBackoff {
        RetryBackoff {
            max_outage: self.options.connect,
            failing_since: None,
        }
    }

    /// Sends a `GET` request as [`Self::with_retries`] does.
    pub(crate) fn get_with_retries<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        self.with_retries(|| self.get(path, RESPONSE_TIMEOUT))
    }

    /// Sends a request, and retries it while the sidecar or its backend is unavailable. Says so
    /// once, unless the outage is over in a moment.
    pub(crate) fn with_retries<T>(
        &self,
        send_request: impl Fn() -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let mut backoff = self.backoff();
        let mut report_at = Some(clock::now().saturating_add(REPORT_DELAY));
        loop {
            let error = match send_request() {
                Ok(response) => return Ok(response),
                // Nobody can correct the settings of a private sidecar while it runs.
                Err(error @ CliError::Misconfigured(_)) if self.private.is_some() => {
                    return Err(error);
                }
                Err(error) => error,
            };

            let cause = error.to_string();
            let delay = backoff.next_delay(error)?;
            if report_at.take_if(|at| clock::now() >= *at).is_some() {
                let limit = duration::format(backoff.max_outage);
                print_stderr(format_args!("retrying for up to {limit}: {cause}"));
            }
            thread::sleep(delay);
        }
    }
}

/// Decides whether and when to retry while the sidecar or its backend is unavailable.
#[derive(Debug)]
pub(crate) struct RetryBackoff {
    /// How long an outage may last before its error is final.
    pub(crate) max_outage: Duration,
    failing_since: Option<Instant>,
}

impl RetryBackoff {
    /// Returns the delay before the next retry. Returns the error instead if it is not retryable,
    /// or if the outage has lasted too long.
    pub(crate) fn next_delay(&mut self, error: CliError) -> Result<Duration, CliError> {
        let now = clock::now();
        let outage = now.saturating_since(*self.failing_since.get_or_insert(now));
        if !error.is_outage() || outage >= self.max_outage {
            return Err(error);
        }

        // The delay grows with the length of the outage.
        let delay = (outage / 4).clamp(Duration::from_millis(20), Duration::from_secs(1));
        Ok(delay.min(self.max_outage.saturating_sub(outage)))
    }

    /// Records that the sidecar is working, which ends the current outage.
    pub(crate) const fn reset(&mut self) {
        self.failing_since = None;
    }
}
