//! The pause between attempts to connect to a server.

use std::{sync::Arc, time::Duration};

use pawl_kit::secrets::Fingerprint;
use pawl_lock::backend::ErrorCategory;
use rand::RngExt as _;
use tokio::time::sleep;

/// Reads a number that changes with any of the policy's secret files.
pub(crate) type FilesVersion = Arc<dyn Fn() -> Option<Fingerprint> + Send + Sync>;

/// The first bound of the pause.
const FIRST: Duration = Duration::from_millis(50);
/// The last bound: a server that is reachable again is found within this time.
pub(crate) const LAST: Duration = Duration::from_secs(1);
/// The bound while the configuration is at fault, so that a wrong password does not load the server.
const CONFIG: Duration = Duration::from_secs(5);
/// How often the files are read again during that pause.
const READ_AGAIN: Duration = Duration::from_millis(250);
/// The bound after a connection that lived for less than [`LAST`].
const SHORT_LIVED: Duration = Duration::from_millis(100);

/// The pause after failure number `failures`, counted from 0.
pub(crate) fn after(failures: u32, category: ErrorCategory) -> Duration {
    if is_configured(category) {
        return CONFIG / 2 + jitter(CONFIG / 2);
    }
    let bound = FIRST.saturating_mul(2_u32.saturating_pow(failures.min(16)));
    jitter(bound.min(LAST))
}

/// The pause after a connection that lived for less than [`LAST`].
pub(crate) fn after_short_life() -> Duration {
    jitter(SHORT_LIVED)
}

/// Waits until the version of the policy's secret files is not the one that was tried. They may be corrected by then, and leases cannot
/// wait for the end of the pause. Cancel safe.
pub(crate) async fn until_changed(
    version: impl Fn() -> Option<Fingerprint>,
    tried: Option<Fingerprint>,
) {
    while version() == tried {
        sleep(READ_AGAIN).await;
    }
}

/// Whether only a change of the configuration helps.
pub(crate) const fn is_configured(category: ErrorCategory) -> bool {
    matches!(
        category,
        ErrorCategory::Config | ErrorCategory::Tls | ErrorCategory::Unsafe
    )
}

/// Full jitter: a random duration up to the bound.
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
