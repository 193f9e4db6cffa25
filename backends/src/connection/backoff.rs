//! The delay between attempts to connect to a server.

use std::{sync::Arc, time::Duration};

use pawl_kit::secrets::Fingerprint;
use pawl_lock::backend::ErrorCategory;
use rand::RngExt as _;
use tokio::time::sleep;

/// Returns a fingerprint that changes whenever one of the policy's secret files does.
pub(crate) type FingerprintSource = Arc<dyn Fn() -> Option<Fingerprint> + Send + Sync>;

/// The upper bound of the delay after the first failure. It doubles with each further failure.
const INITIAL_DELAY: Duration = Duration::from_millis(50);
/// The cap on that bound. A server that has recovered is noticed within this time.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(1);
/// The upper bound after a configuration error. It is long, so that retries with a wrong password
/// do not overload the server.
const CONFIG_ERROR_DELAY: Duration = Duration::from_secs(5);
/// How often the secret files are checked for changes during that delay.
const SECRETS_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The upper bound after a connection that lasted less than [`MAX_DELAY`].
const SHORT_CONNECTION_DELAY: Duration = Duration::from_millis(100);

/// Returns the delay after a failure. `failures` is the number of consecutive failures before it.
pub(crate) fn delay_after_failure(failures: u32, category: ErrorCategory) -> Duration {
    if is_config_error(category) {
        return CONFIG_ERROR_DELAY / 2 + jitter(CONFIG_ERROR_DELAY / 2);
    }

    let bound = INITIAL_DELAY.saturating_mul(2_u32.saturating_pow(failures.min(16)));
    jitter(bound.min(MAX_DELAY))
}

/// Returns the delay after a connection that lasted less than [`MAX_DELAY`].
pub(crate) fn delay_after_short_connection() -> Duration {
    jitter(SHORT_CONNECTION_DELAY)
}

/// Waits until the fingerprint of the policy's secret files differs from `failed_fingerprint`, with
/// which the last attempt failed. The change may have fixed the error, and leases could expire
/// during the rest of the backoff. Cancel safe.
pub(crate) async fn wait_for_new_secrets(
    fingerprint: impl Fn() -> Option<Fingerprint>,
    failed_fingerprint: Option<Fingerprint>,
) {
    while fingerprint() == failed_fingerprint {
        sleep(SECRETS_POLL_INTERVAL).await;
    }
}

/// Returns whether errors of this category persist until the configuration changes.
pub(crate) const fn is_config_error(category: ErrorCategory) -> bool {
    matches!(
        category,
        ErrorCategory::Config | ErrorCategory::Tls | ErrorCategory::Unsafe
    )
}

/// Returns a random duration up to `bound` ("full jitter").
fn jitter(bound: Duration) -> Duration {
    bound.mul_f64(rand::rng().random())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_grows_to_its_bound_and_is_jittered() {
        let longest = |failures| {
            (0..200)
                .map(|_| delay_after_failure(failures, ErrorCategory::Connection))
                .max()
                .unwrap_or_default()
        };
        assert!(longest(0) <= INITIAL_DELAY);
        assert!(longest(3) > INITIAL_DELAY && longest(3) <= INITIAL_DELAY * 8);
        assert!(longest(u32::MAX) <= MAX_DELAY && longest(u32::MAX) > MAX_DELAY / 2);

        let distinct_delays: std::collections::HashSet<Duration> = (0..50)
            .map(|_| delay_after_failure(9, ErrorCategory::Connection))
            .collect();
        assert!(distinct_delays.len() > 10);

        assert!(delay_after_failure(0, ErrorCategory::Config) >= CONFIG_ERROR_DELAY / 2);
        assert!(delay_after_failure(99, ErrorCategory::Tls) <= CONFIG_ERROR_DELAY);
    }
}
