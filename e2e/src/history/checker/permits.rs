//! Checks that a free permit does not stay unused while somebody waits for it.

use std::{collections::BTreeMap, time::Duration};

use super::{
    HistoryEntry, HistoryEvent, Violation,
    intervals::{LeaseInterval, lease_intervals},
    may_be_delayed,
};

/// A request for one of `count` permits of the key `base`, from its start to its response.
struct PermitWait<'a> {
    response: &'a HistoryEntry,
    from: u64,
    base: &'a str,
    count: u64,
}

/// Returns a violation for each caller that waited for longer than `max_gap` while one of its
/// permits was free.
pub fn find_unused_permits(history: &[HistoryEntry], max_gap: Duration) -> Vec<Violation> {
    let intervals = lease_intervals(history);
    let mut violations = Vec::new();

    for wait in undisturbed_waits(history) {
        let keys = (1..wait.count).map(|number| format!("{}~{number}", wait.base));
        for key in keys.chain([wait.base.to_owned()]) {
            let gap = longest_gap(history, &intervals, &key, (wait.from, wait.response.at));
            if Duration::from_micros(gap) > max_gap {
                let lease = wait.response.lease;
                violations.push(Violation::UnusedPermit { key, lease, gap });
            }
        }
    }
    violations
}

/// Counts the requests that [`find_unused_permits`] examines.
pub fn count_permit_waits(history: &[HistoryEntry]) -> usize {
    undisturbed_waits(history).len()
}

/// Returns the requests for permits that no recent fault can have delayed.
fn undisturbed_waits(history: &[HistoryEntry]) -> Vec<PermitWait<'_>> {
    let mut waiting = BTreeMap::new();
    let mut waits = Vec::new();

    for entry in history {
        if let HistoryEvent::Acquire {
            keys,
            permits: Some(count),
            ..
        } = &entry.event
        {
            waiting.insert(entry.lease, (entry.at, &keys[0], *count));
        } else if let Some((from, base, count)) = waiting.remove(&entry.lease)
            && entry.event != HistoryEvent::Unknown
            && !may_be_delayed(history, from, entry.at)
        {
            waits.push(PermitWait {
                response: entry,
                from,
                base,
                count,
            });
        }
    }
    waits
}

/// Returns the longest time between `from` and `to` in which no lease kept the key closed.
fn longest_gap(
    history: &[HistoryEntry],
    intervals: &[LeaseInterval<'_>],
    key: &str,
    (from, to): (u64, u64),
) -> u64 {
    let mut free_since = from;
    let mut longest = 0;

    for lease in intervals
        .iter()
        .filter(|it| it.key == key && it.granted_at < to)
    {
        longest = longest.max(lease.granted_at.saturating_sub(free_since));

        // A broken lease can keep its key closed until its reported expiry. The response to the
        // request may have been lost.
        let is_broken = history
            .iter()
            .any(|entry| entry.lease == lease.lease && entry.event == HistoryEvent::BreakRequested);
        let closed_until = if is_broken {
            lease.reported_expiry
        } else {
            lease.ended_at
        };
        free_since = free_since.max(closed_until);
    }
    longest.max(to.saturating_sub(free_since))
}
