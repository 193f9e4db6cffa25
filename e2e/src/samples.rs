//! The samples of the stored formats in `e2e/samples/` (invariant: Neighbouring versions work
//! together).
//!
//! There is one directory for each minor version, and `later` imitates a version that has added a
//! field to every value. The samples of all backends describe the same lock: it has a vacant hold, a
//! waiter, and a mark with the occurrence `monday`.

use std::fs;

use pawl_lock::{BackendToken, HoldId, backend::BusyReason};

use crate::{
    chart::repo_root,
    harness::{BackendHandle, LONG_TTL, acquire_request, assert_extended, done_request},
};

/// The token of the sample's hold.
const TOKEN: u64 = 1_767_225_600_000;
/// The token floor of the samples, which is far ahead of the clock.
pub const FLOOR: u64 = 4_102_444_800_000;

/// Returns the contents of the file with this name, for each version that has it.
///
/// # Panics
/// If no version has it.
pub fn read_samples(name: &str) -> Vec<String> {
    let versions = fs::read_dir(repo_root().join("e2e/samples")).expect("the samples exist");
    let samples: Vec<String> = versions
        .flatten()
        .filter_map(|version| fs::read_to_string(version.path().join(name)).ok())
        .collect();

    assert!(!samples.is_empty(), "there is no sample {name}");
    samples
}

/// Counts the fields of the imitated later version in a stored value.
pub fn count_additions(text: &str) -> usize {
    text.matches("addition").count()
}

/// Asserts that a backend understands the sample's lock at `key`. Then acts as its holder, so that
/// the hold and the mark are rewritten, and asserts the same again.
pub async fn read_and_rewrite_lock(sidecar: &BackendHandle, key: &str) {
    let token = BackendToken::try_new(TOKEN).expect("a valid token");
    let mut hold = acquire_request(key);
    hold.hold = HoldId::from_bits(1);

    let assert_understood = async || {
        let busy = sidecar.expect_busy(&acquire_request(key)).await;
        assert_eq!(busy.reason, BusyReason::Reserved);
        assert_eq!(busy.holder.and_then(|holder| holder.token), Some(token));
        assert_eq!(sidecar.inspect(&hold.key).await.waiters, 1);
        assert!(sidecar.is_done(&hold.key, "monday").await);
    };

    assert_understood().await;
    assert_extended(sidecar.renew(&hold, token).await);
    let done = done_request(&hold, token, "tuesday", LONG_TTL);
    sidecar.expect_applied(&done).await;
    assert_understood().await;
}

#[cfg(test)]
mod definition_tests;
#[cfg(test)]
mod record_tests;
