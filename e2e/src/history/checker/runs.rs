//! Checks the `once` runs in a history.

use std::collections::BTreeMap;

use super::{Violation, faults_between};
use crate::history::{ALREADY_DONE, HistoryEntry, HistoryEvent};

/// The faults that keep all leases safe, but can lose a mark.
const FAULTS_THAT_LOSE_MARKS: [&str; 2] = ["WipeOneServer", "RestoreDump"];

/// What has become of one acquire of a run, up to some point in the history.
#[derive(Default)]
struct Run<'a> {
    occurrence: &'a str,
    /// When the run was granted, and with which fencing token.
    grant: Option<(u64, u64)>,
    has_succeeded: bool,
    /// Whether the sidecar confirmed that the backend has the run's mark.
    is_marked: bool,
}

/// Checks that a run is skipped only if its occurrence has succeeded, and that an occurrence never
/// runs again once it is marked. All runs of a history must have the same key.
pub(super) fn check_runs(history: &[HistoryEntry]) -> Vec<Violation> {
    let mut violations = Vec::new();

    let mut runs: BTreeMap<u32, Run<'_>> = BTreeMap::new();
    for entry in history {
        if let HistoryEvent::Acquire {
            occurrence: Some(occurrence),
            ..
        } = &entry.event
        {
            runs.entry(entry.lease).or_default().occurrence = occurrence;
        }
        let Some(run) = runs.get_mut(&entry.lease) else {
            continue;
        };

        match &entry.event {
            HistoryEvent::Granted { tokens, .. } => {
                run.grant = tokens.first().map(|(_, token)| (entry.at, *token));
            }
            HistoryEvent::RunSucceeded => run.has_succeeded = true,
            HistoryEvent::Released => run.is_marked = run.has_succeeded,
            HistoryEvent::Refused { code, .. } if code == ALREADY_DONE => {
                let occurrence = run.occurrence;
                let is_success = |run: &Run<'_>| run.occurrence == occurrence && run.has_succeeded;
                if !runs.values().any(is_success) {
                    violations.push(Violation::SkippedRun {
                        occurrence: occurrence.to_owned(),
                    });
                }
            }
            _ => {}
        }
    }

    for marked in runs.values().filter(|run| run.is_marked) {
        let mut others = runs
            .values()
            .filter(|run| run.occurrence == marked.occurrence);
        if others.any(|run| is_repetition(history, marked, run)) {
            violations.push(Violation::RepeatedRun {
                occurrence: marked.occurrence.to_owned(),
            });
        }
    }

    violations
}

/// Returns whether `run` was granted after `marked`, and no fault in between can have lost the
/// mark. The tokens give the order, because a grant may reach its worker late.
fn is_repetition(history: &[HistoryEntry], marked: &Run<'_>, run: &Run<'_>) -> bool {
    let (Some((marked_at, marked_token)), Some((granted_at, token))) = (marked.grant, run.grant)
    else {
        return false;
    };

    token > marked_token && !may_lose_marks(history, marked_at, granted_at)
}

/// Returns whether a fault that was active between `from` and `to` can have lost a mark.
pub fn may_lose_marks(history: &[HistoryEntry], from: u64, to: u64) -> bool {
    faults_between(history, from, to)
        .iter()
        .any(|fault| FAULTS_THAT_LOSE_MARKS.contains(&fault.as_str()))
}
