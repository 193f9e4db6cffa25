//! Checks that a request to break a lease hits no other one.

use std::collections::BTreeSet;

use super::{HistoryEntry, HistoryEvent, Violation};

/// Returns a violation for each lease that was broken although no request has named it.
pub(super) fn check_breaks(history: &[HistoryEntry]) -> Vec<Violation> {
    let mut requested = BTreeSet::new();
    let mut violations = Vec::new();

    for entry in history {
        match &entry.event {
            HistoryEvent::BreakRequested => {
                requested.insert(entry.lease);
            }
            HistoryEvent::Lost { reason }
                if reason == "broken" && !requested.contains(&entry.lease) =>
            {
                violations.push(Violation::UnjustifiedLoss {
                    lease: entry.lease,
                    reason: reason.clone(),
                    faults: Vec::new(),
                });
            }
            _ => {}
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lease_that_a_request_has_named_may_be_broken() {
        let entry = |lease, event| HistoryEntry {
            at: 0,
            sidecar: 0,
            lease,
            event,
        };
        let broken = HistoryEvent::Lost {
            reason: "broken".to_owned(),
        };
        let history = [
            entry(1, HistoryEvent::BreakRequested),
            entry(1, broken.clone()),
            entry(2, broken),
        ];

        let violations = check_breaks(&history);

        assert!(matches!(
            violations[..],
            [Violation::UnjustifiedLoss { lease: 2, .. }]
        ));
    }
}
