//! Checks that a free permit does not stay unused while somebody waits for it.

use std::{collections::BTreeMap, time::Duration};

use super::{
    HistoryEntry, HistoryEvent, Violation,
    intervals::{LeaseInterval, lease_intervals},
    may_have_leftovers,
};

/// Returns a violation for each caller that waited for longer than `max_gap` while one of its
/// permits was free, and no fault can have left anything behind.
pub fn find_unused_permits(history: &[HistoryEntry], max_gap: Duration) -> Vec<Violation> {
    let intervals = lease_intervals(history);
    let mut waiting = BTreeMap::new();
    let mut violations = Vec::new();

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
            && !may_have_leftovers(history, from, entry.at)
        {
            let keys = (1..count).map(|number| format!("{base}~{number}"));
            for key in keys.chain([base.clone()]) {
                let gap = longest_gap(history, &intervals, &key, (from, entry.at));
                if Duration::from_micros(gap) > max_gap {
                    let lease = entry.lease;
                    violations.push(Violation::UnusedPermit { key, lease, gap });
                }
            }
        }
    }
    violations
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

        // A broken lease can keep its key closed until its reported expiry.
        let is_broken = history
            .iter()
            .any(|entry| entry.lease == lease.lease && entry.event == HistoryEvent::Broken);
        let closed_until = if is_broken {
            lease.reported_expiry
        } else {
            lease.ended_at
        };
        free_since = free_since.max(closed_until);
    }
    longest.max(to.saturating_sub(free_since))
}
