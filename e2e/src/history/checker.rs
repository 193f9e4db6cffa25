//! Checks a history for violations of Pawl's guarantees.
//!
//! A worker relies on a lease from the moment it receives the grant until it sends the release,
//! learns of the loss, sees its stream close, or reaches the latest reported expiry. If the servers
//! lose data, leases and marks can be lost with it, so a lower [`GuaranteeLevel`] checks only the
//! guarantees that remain.

use std::collections::{BTreeMap, BTreeSet};

use pawl_lock::token::{TOKENS_PER_BLOCK, TOKENS_PER_MILLISECOND};

use super::{FaultCost, HistoryEntry, HistoryEvent, ReportedExpiry};

pub use permits::{count_permit_waits, find_unused_permits};
pub use runs::may_lose_marks;
pub use violation::Violation;

mod breaks;
mod intervals;
mod permits;
mod runs;
#[cfg(test)]
mod tests;
mod violation;

use intervals::{KeyRequest, LeaseInterval, lease_intervals};

/// The guarantees that a history is checked for. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GuaranteeLevel {
    /// Every key can be acquired again after the faults, and no resource accepts a stale write.
    /// Tokens increase, except for those of a hold whose loss its sidecar has yet to notice.
    /// Nothing more is guaranteed if the servers lose data, and no recovery pause follows.
    Tokens,
    /// Leases also never overlap. The servers may lose leases and marks, but then pause grants.
    OneHolder,
    /// All guarantees hold.
    Exclusion,
}

/// The tolerance for comparing reported expiries. They have millisecond resolution, and come from
/// two clocks that are read one after the other.
const EXPIRY_TOLERANCE_US: u64 = 40_000;
/// One in this many try-locks on a free key may be refused.
const TRY_LOCKS_PER_TOLERATED_REFUSAL: usize = 20;
/// The time after a fault within which sidecars have reconnected.
const RECONNECT_TIME_US: u64 = 1_000_000;
/// The time after a fault within which its leftovers have expired, including locks that a server
/// may have lost. A stall has leftovers too: a Redlock node whose vote was lost may not vote on
/// that attempt again for 10 s, which outlasts the stall.
const LEFTOVER_LIFETIME_US: u64 = 8_000_000;
/// A sidecar counts as starved if at least this many of its try-locks were all refused, while other
/// sidecars were granted at least this many.
const STARVATION_THRESHOLD: usize = 8;
/// The faults in which the servers lose holds.
const DATA_LOSS_FAULTS: [&str; 3] = ["WipeAllServers", "FlushAllServers", "LoseWrites"];
/// The longest ttl on the backends that have these faults.
const MAX_TTL_US: u64 = 4_000_000;
/// How long a grant may take from the server to its caller, in microseconds.
const DELIVERY_TIME_US: u64 = 250_000;
/// The reasons for a loss that indicate a failure, as opposed to a lease that reached one of its
/// own limits.
const FAILURE_REASONS: [&str; 4] = ["expired", "not_owner", "session_lost", "policy_removed"];

/// Returns all violations of the guarantees of `level` in a history.
pub fn find_violations(history: &[HistoryEntry], level: GuaranteeLevel) -> Vec<Violation> {
    let deleted_keys: BTreeSet<&str> = history
        .iter()
        .filter_map(|entry| match &entry.event {
            HistoryEvent::KeyDeleted { key } => Some(key.as_str()),
            _ => None,
        })
        .collect();

    let mut violations = check_resources(history);
    violations.extend(history.iter().filter_map(as_violation));

    let intervals = lease_intervals(history);
    let mut by_key: BTreeMap<&str, Vec<&LeaseInterval<'_>>> = BTreeMap::new();
    for interval in intervals
        .iter()
        .filter(|interval| !deleted_keys.contains(interval.key))
    {
        by_key.entry(interval.key).or_default().push(interval);
    }
    for (key, intervals) in &by_key {
        violations.extend(check_tokens(history, key, intervals));
        if level >= GuaranteeLevel::OneHolder {
            violations.extend(check_exclusion(history, key, intervals));
        }
    }

    if level >= GuaranteeLevel::Exclusion {
        violations.extend(runs::check_runs(history));
        violations.extend(breaks::check_breaks(history));
        violations.extend(check_expiries(history));
        violations.extend(check_losses(history, &intervals, &deleted_keys));
        violations.extend(check_try_locks(history));
    }

    violations
}

/// Converts an entry that is a violation in itself, at every level: a short grant, an invalid
/// permit, a stuck key or a sidecar's exit.
fn as_violation(entry: &HistoryEntry) -> Option<Violation> {
    match &entry.event {
        &HistoryEvent::ShortGrant {
            ttl_ms,
            expires_in_ms,
        } => Some(Violation::ShortGrant {
            lease: entry.lease,
            ttl_ms,
            expires_in_ms,
        }),
        HistoryEvent::InvalidPermit { permit } => Some(Violation::InvalidPermit {
            lease: entry.lease,
            permit: permit.clone(),
        }),
        HistoryEvent::Stuck { key, last_error } => Some(Violation::StuckKey {
            key: key.clone(),
            last_error: last_error.clone(),
        }),
        HistoryEvent::Died { log_tail } => Some(Violation::SidecarExited {
            sidecar: entry.sidecar,
            log_tail: log_tail.clone(),
        }),
        _ => None,
    }
}

/// Checks that the leases of one key overlap only if both are shared (invariants: Mutual exclusion,
/// Reported expiries are binding). `intervals` must be sorted by grant time.
fn check_exclusion(
    history: &[HistoryEntry],
    key: &str,
    intervals: &[&LeaseInterval<'_>],
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, first) in intervals.iter().enumerate() {
        let later = intervals[index + 1..].iter();
        for second in later.take_while(|second| second.granted_at < first.ended_at) {
            if !(first.is_shared && second.is_shared) && first.lease != second.lease {
                violations.push(Violation::OverlappingLeases {
                    key: key.to_owned(),
                    leases: (first.lease, second.lease),
                    overlap: first.ended_at - second.granted_at,
                    faults: faults_between(history, first.granted_at, second.granted_at),
                });
            }
        }
    }
    violations
}

/// Checks that the tokens of one key are unique and increase (invariant: Increasing tokens).
fn check_tokens(
    history: &[HistoryEntry],
    key: &str,
    intervals: &[&LeaseInterval<'_>],
) -> Vec<Violation> {
    let mut violations = Vec::new();

    let mut seen = BTreeSet::new();
    for interval in intervals {
        if !seen.insert(interval.token) {
            violations.push(Violation::DuplicateToken {
                key: key.to_owned(),
                token: interval.token,
            });
        }
    }

    let mut by_request_time = intervals.to_vec();
    by_request_time.sort_by_key(|interval| interval.requested_at);
    // The intervals are sorted by grant time, so a single pass finds the highest token that had
    // been granted before each request was sent.
    let mut by_grant_time = intervals.iter().peekable();
    let mut highest = 0;
    for interval in by_request_time {
        while let Some(earlier) =
            by_grant_time.next_if(|earlier| earlier.granted_at <= interval.requested_at)
        {
            highest = highest.max(earlier.token);
        }
        if interval.token < highest && !is_from_lost_hold(history, intervals, interval) {
            violations.push(Violation::TokenDecreased {
                key: key.to_owned(),
                tokens: (highest, interval.token),
            });
        }
    }

    violations
}

/// Returns whether a lease came from a hold that was in use when the servers lost their data, and
/// that its sidecar could still rely on.
fn is_from_lost_hold(
    history: &[HistoryEntry],
    intervals: &[&LeaseInterval<'_>],
    lease: &LeaseInterval<'_>,
) -> bool {
    // Only a hold that has a whole millisecond uses the tokens below its first block.
    let [millisecond, block] = [TOKENS_PER_MILLISECOND, TOKENS_PER_BLOCK].map(u64::from);
    let start = lease.token - lease.token % millisecond;
    let is_whole = (intervals.iter()).any(|it| (start..start + block).contains(&it.token));
    let size = if is_whole { millisecond } else { block };
    let same_hold = (intervals.iter()).filter(|it| it.token / size == lease.token / size);

    history.iter().any(|entry| match &entry.event {
        HistoryEvent::Fault { name, began, .. } if DATA_LOSS_FAULTS.contains(&name.as_str()) => {
            let was_in_use = same_hold.clone().any(|it| {
                it.requested_at <= entry.at && it.taken_by <= entry.at + DELIVERY_TIME_US
            });
            was_in_use && (*began..=entry.at + MAX_TTL_US).contains(&lease.granted_at)
        }
        _ => false,
    })
}

/// Checks that no resource applied a write with a stale token, or one that was based on a stale
/// read.
fn check_resources(history: &[HistoryEntry]) -> Vec<Violation> {
    let mut violations = Vec::new();
    // For each key, the token and the value of the last applied write.
    let mut resources: BTreeMap<&str, (u64, i64)> = BTreeMap::new();
    for entry in history {
        if let HistoryEvent::Write {
            key,
            token,
            value_read,
            value,
            is_applied: true,
        } = &entry.event
        {
            let (last_token, current) = resources.entry(key).or_default();
            if token < last_token {
                violations.push(Violation::StaleWrite {
                    key: key.clone(),
                    tokens: (*last_token, *token),
                });
            }
            if value_read != current {
                violations.push(Violation::LostUpdate {
                    key: key.clone(),
                    values: (*current, *value_read),
                });
            }

            *last_token = *token;
            *current = *value;
        }
    }
    violations
}

/// Checks that the reported expiry of a lease never decreases, and that its two forms agree.
fn check_expiries(history: &[HistoryEntry]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut latest: BTreeMap<u32, u64> = BTreeMap::new();
    for entry in history {
        let (HistoryEvent::Granted { expiry, .. } | HistoryEvent::ExpiryReported(expiry)) =
            &entry.event
        else {
            continue;
        };
        let ReportedExpiry {
            from_expires_in,
            valid_until,
        } = *expiry;
        let lease = entry.lease;

        let last = latest.entry(lease).or_default();
        if valid_until + EXPIRY_TOLERANCE_US < *last {
            violations.push(Violation::ExpiryDecreased {
                lease,
                decrease: *last - valid_until,
            });
        }
        *last = valid_until.max(*last);

        if valid_until + EXPIRY_TOLERANCE_US < from_expires_in {
            violations.push(Violation::ExpiryMismatch {
                lease,
                excess: from_expires_in - valid_until,
            });
        }
    }
    violations
}

/// Returns the names of the faults that were active between `from` and `to`, for the report.
fn faults_between(history: &[HistoryEntry], from: u64, to: u64) -> Vec<String> {
    let faults = history.iter().filter_map(|entry| match &entry.event {
        HistoryEvent::Fault { name, began, .. } if *began <= to && from <= entry.at => {
            Some(name.clone())
        }
        _ => None,
    });
    faults.collect()
}

/// Returns whether a fault that may cost at least `min_cost` overlaps the interval, counting
/// `recovery_time` after its end as part of the fault. Considers only the faults that affect
/// `sidecar`, or all faults if `sidecar` is `None`.
fn is_disturbed(
    history: &[HistoryEntry],
    min_cost: FaultCost,
    sidecar: Option<usize>,
    (from, to): (u64, u64),
    recovery_time: u64,
) -> bool {
    history.iter().any(|entry| match &entry.event {
        HistoryEvent::Fault {
            began,
            affected_sidecar: affected,
            cost,
            ..
        } if *cost >= min_cost => {
            let is_affected = affected.is_none() || sidecar.is_none() || *affected == sidecar;
            is_affected && *began <= to && from <= entry.at + recovery_time
        }
        _ => false,
    })
}

/// Returns whether a fault, or a lock that it has left behind, can have kept a free key from a
/// caller during the interval. A fault of one sidecar delays the callers of the others too.
pub fn may_be_delayed(history: &[HistoryEntry], from: u64, to: u64) -> bool {
    is_disturbed(
        history,
        FaultCost::Time,
        None,
        (from, to),
        LEFTOVER_LIFETIME_US,
    )
}

/// Checks that every lost lease has a legitimate cause.
fn check_losses(
    history: &[HistoryEntry],
    intervals: &[LeaseInterval<'_>],
    deleted_keys: &BTreeSet<&str>,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for entry in history {
        let HistoryEvent::Lost { reason } = &entry.event else {
            continue;
        };
        let mut same_lease = intervals
            .iter()
            .filter(|interval| interval.lease == entry.lease);
        let Some(first) = same_lease.next() else {
            continue;
        };

        // A loss is expected if one of the lease's keys was deleted, if the lease reached one of
        // its own limits or was not renewed in time by its worker, or if a fault may have cost it.
        let is_excused = deleted_keys.contains(first.key)
            || same_lease.any(|interval| deleted_keys.contains(interval.key))
            || !FAILURE_REASONS.contains(&reason.as_str())
            || !first.is_auto_renewed && entry.at >= first.reported_expiry
            || is_disturbed(
                history,
                FaultCost::Leases,
                Some(entry.sidecar),
                (first.requested_at, entry.at),
                RECONNECT_TIME_US,
            );
        if !is_excused {
            violations.push(Violation::UnjustifiedLoss {
                lease: entry.lease,
                reason: reason.clone(),
                faults: faults_between(history, first.requested_at, entry.at),
            });
        }
    }
    violations
}

/// Counts the try-locks that must be granted, because their key was free and there was no recent
/// fault (invariant: Prompt release).
pub fn count_free_try_locks(history: &[HistoryEntry]) -> usize {
    let requests = intervals::key_requests(history);
    try_locks_on_free_keys(&requests, &undisturbed_try_locks(history, &requests)).len()
}

/// Returns the try-locks that no recent fault can have affected.
fn undisturbed_try_locks<'a>(
    history: &[HistoryEntry],
    requests: &'a [KeyRequest<'a>],
) -> Vec<&'a KeyRequest<'a>> {
    let is_undisturbed = |request: &&KeyRequest<'_>| {
        request.is_try && !may_be_delayed(history, request.requested_at, request.responded_at)
    };
    requests.iter().filter(is_undisturbed).collect()
}

/// Returns the try-locks that overlap no other request for the same key.
fn try_locks_on_free_keys<'a>(
    requests: &[KeyRequest<'_>],
    try_locks: &[&'a KeyRequest<'a>],
) -> Vec<&'a KeyRequest<'a>> {
    let is_free = |request: &&KeyRequest<'_>| {
        let overlaps = |other: &KeyRequest<'_>| {
            let is_other = other.lease != request.lease && other.key == request.key;
            is_other
                && other.requested_at <= request.responded_at
                && request.requested_at <= other.finished_at
        };
        !requests.iter().any(overlaps)
    };
    try_locks
        .iter()
        .copied()
        .filter(|request| is_free(request))
        .collect()
}

/// Checks that try-locks on free keys are granted, and that no sidecar withholds a key from the
/// others (invariant: Prompt release).
fn check_try_locks(history: &[HistoryEntry]) -> Vec<Violation> {
    let requests = intervals::key_requests(history);
    let undisturbed = undisturbed_try_locks(history, &requests);
    let violation_for = |try_locks: &[&KeyRequest<'_>]| Violation::FreeKeyRefused {
        refused: try_locks
            .iter()
            .filter(|request| !request.is_granted)
            .count(),
        total: try_locks.len(),
    };

    let free = try_locks_on_free_keys(&requests, &undisturbed);
    let refused = free.iter().filter(|request| !request.is_granted).count();
    let mut violations = Vec::new();
    if refused > 1 && refused * TRY_LOCKS_PER_TOLERATED_REFUSAL > free.len() {
        violations.push(violation_for(&free));
    }

    // A sidecar is starved if all of its try-locks are refused while those of others succeed.
    let sidecars: BTreeSet<_> = undisturbed.iter().map(|request| request.sidecar).collect();
    for sidecar in sidecars {
        let (own, others): (Vec<&KeyRequest<'_>>, Vec<&KeyRequest<'_>>) = undisturbed
            .iter()
            .partition(|request| request.sidecar == sidecar);
        let is_starved =
            own.len() >= STARVATION_THRESHOLD && own.iter().all(|request| !request.is_granted);
        if is_starved
            && others.iter().filter(|request| request.is_granted).count() >= STARVATION_THRESHOLD
        {
            violations.push(violation_for(&own));
        }
    }

    violations
}
