//! The delay between attempts to connect to a server.

use std::{sync::Arc, time::Duration};

use pawl_kit::secrets::Fingerprint;
use pawl_lock::backend::ErrorCategory;
use rand::RngExt as _;
use tokio::time::sleep;

/// Returns a fingerprint that changes whenever one of the policy's secret files does.
pub(crate) type FilesVersion = Arc<dyn Fn() -> Option<Fingerprint> + Send + Sync>;

/// The upper bound of the delay after the first failure. It doubles with each further failure.
const FIRST: Duration = Duration::from_millis(50);
/// The cap on that bound. A server that has recovered is noticed within this time.
pub(crate) const LAST: Duration = Duration::from_secs(1);
/// The upper bound after a configuration error. It is long, so that retries with a wrong password
/// do not overload the server.
const CONFIG: Duration = Duration::from_secs(5);
/// How often the secret files are checked for changes during that delay.
const READ_AGAIN: Duration = Duration::from_millis(250);
/// The upper bound after a connection that lasted less than [`MAX_DELAY`].
const SHORT_LIVED: Duration = Duration::from_millis(100);

/// Returns the delay after a failure. `failures` is the number of consecutive failures before it.
pub(crate) fn after(failures: u32, category: ErrorCategory) -> Duration {
    if is_configured(category) {
        return CONFIG / 2 + jitter(CONFIG / 2);
    }

    let bound = FIRST.saturating_mul(2_u32.saturating_pow(failures.min(16)));
    jitter(bound.min(LAST))
}

/// Returns the delay after a connection that lasted less than [`MAX_DELAY`].
pub(crate) fn after_short_life() -> Duration {
    jitter(SHORT_LIVED)
}

/// Waits until the fingerprint of the policy's secret files differs from `tried`. The change may
/// have fixed the error, and leases cannot wait for the rest of the backoff. Cancel safe.
pub(crate) async fn until_changed(
    version: impl Fn() -> Option<Fingerprint>,
    tried: Option<Fingerprint>,
) {
    while version() == tried {
        sleep(READ_AGAIN).await;
    }
}

/// Returns whether errors of this category persist until the configuration changes.
pub(crate) const fn is_configured(category: ErrorCategory) -> bool {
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
                .map(|_| after(failures, ErrorCategory::Connection))
                .max()
                .unwrap_or_default()
        };
        assert!(longest(0) <= FIRST);
        assert!(longest(3) > FIRST && longest(3) <= FIRST * 8);
        assert!(longest(u32::MAX) <= LAST && longest(u32::MAX) > LAST / 2);

        let spread: std::collections::HashSet<Duration> = (0..50)
            .map(|_| after(9, ErrorCategory::Connection))
            .collect();
        assert!(spread.len() > 10);

        assert!(after(0, ErrorCategory::Config) >= CONFIG / 2);
        assert!(after(99, ErrorCategory::Tls) <= CONFIG);
    }
}
