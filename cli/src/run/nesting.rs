//! Detects a `pawl run` that would wait forever for a lock that one of its ancestors holds.
//!
//! Each run adds its lease to a variable in the command's environment, and `PAWL_LEASE` leads
//! to that of `pawl acquire`. A variable can outlive its lease, for example in a daemon, so only
//! the sidecar can confirm that the lease still exists.

use std::env;

use pawl_api::KeyState;
use pawl_lock::Key;

use super::{
    RunOptions,
    lease::{GrantedPayload, REQUEST_TIMEOUT},
    steps::LeaseDirectory,
    wait::WaitLimit,
};
use crate::{
    error::CliError,
    sidecar::{SidecarClient, encode_key, semaphore_keys},
};

/// The leases of all enclosing runs, as space-separated entries of the form `POLICY/KEY=TOKEN`.
const VARIABLE: &str = "PAWL_HELD";

/// Returns the variable for a command that runs under `grant`.
pub(super) fn env_var(grant: &GrantedPayload) -> (&'static str, String) {
    let enclosing = env::var(VARIABLE).unwrap_or_default();
    let own = entry(grant);
    (VARIABLE, format!("{enclosing} {own}").trim_start().into())
}

/// Returns the entry that stands for `grant`.
pub(super) fn entry(grant: &GrantedPayload) -> String {
    format_entry(&grant.policy, &grant.key, grant.fencing_token)
}

/// Returns whether a run under the lease with this entry has started this process.
pub(super) fn is_inside(entry: &str) -> bool {
    depth(entry) > 0
}

/// Returns how many runs under the lease with this entry enclose this process.
pub(super) fn depth(entry: &str) -> usize {
    let enclosing = env::var(VARIABLE).unwrap_or_default();
    enclosing.split(' ').filter(|other| *other == entry).count()
}

/// Fails if enclosing runs hold the key, or all of its permits. This includes shared locks, because
/// the inner run would queue behind any exclusive waiter, which in turn waits for the outer run.
pub(super) fn check(
    sidecar: &SidecarClient<'_>,
    options: &RunOptions,
    limit: WaitLimit,
) -> Result<(), CliError> {
    let key = &options.key;
    let keys = match options.lock.permits {
        Some(count) => semaphore_keys(key, count)?.permits,
        None => vec![key.clone()],
    };
    let acquired = LeaseDirectory::from_env()
        .ok()
        .and_then(|lease| lease.entry());
    let acquired = acquired.unwrap_or_default();
    let enclosing = format!("{} {acquired}", env::var(VARIABLE).unwrap_or_default());
    for key in &keys {
        if !is_held_by_enclosing_run(sidecar, key, &enclosing, limit)? {
            return Ok(());
        }
    }

    let (holder, remedy) = if mentions(&acquired, key) {
        ("the lease in PAWL_LEASE", "use `pawl run --lease`")
    } else {
        (
            "the `pawl run` that started this one",
            "remove one of the two",
        )
    };
    Err(CliError::Usage(format!(
        "the key {key} is held by {holder}, and locks are not re-entrant; {remedy}, or use \
         another key"
    )))
}

/// Returns whether any of `entries` is for `key`, in whatever policy.
fn mentions(entries: &str, key: &Key) -> bool {
    entries.contains(&format!("/{}=", encode_key(key.as_str())))
}

fn is_held_by_enclosing_run(
    sidecar: &SidecarClient<'_>,
    key: &Key,
    enclosing: &str,
    limit: WaitLimit,
) -> Result<bool, CliError> {
    if !mentions(enclosing, key) {
        return Ok(false);
    }

    let state: KeyState<'_> = sidecar.get(
        &sidecar.key_path("locks", key),
        limit.clamp(REQUEST_TIMEOUT),
    )?;

    Ok(state
        .holders
        .iter()
        .filter_map(|holder| holder.fencing_token)
        .map(|token| format_entry(&state.policy, key.as_str(), token))
        .any(|holder| enclosing.split(' ').any(|entry| entry == holder)))
}

fn format_entry(policy: &str, key: &str, token: u64) -> String {
    format!("{policy}/{}={token}", encode_key(key))
}
