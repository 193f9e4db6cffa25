//! Tracks whether the daemon is ready, and which of its components have problems.
//!
//! A component that must start before the daemon is ready holds a [`ReadinessLatch`] and drops it
//! once it is up. A component whose problems should be visible without making the daemon unready
//! has a [`HealthConcern`]. For example, a sidecar with an unreachable backend responds to some
//! requests with 503, but taking the whole pod out of service would not help.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

/// The maximum number of concerns that a report lists.
const MAX_REPORTED_CONCERNS: usize = 100;

/// The daemon's readiness. The daemon is ready when no latch is held and the drain has not begun.
/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Readiness(Arc<Mutex<ReadinessState>>);

#[derive(Debug, Default)]
struct ReadinessState {
    next_id: u64,
    /// The names of the latches that are held, by id.
    latches: BTreeMap<u64, &'static str>,
    /// The component name and the reason of each raised concern, by id.
    concerns: BTreeMap<u64, (String, String)>,
    draining: bool,
}

/// Keeps the daemon unready until it is dropped.
#[derive(Debug)]
#[must_use = "the latch is released as soon as it is dropped"]
pub struct ReadinessLatch {
    id: u64,
    readiness: Readiness,
}

/// Reports a component's problem in `/readyz` without making the daemon unready. Dropping it
/// removes the problem from the report.
#[derive(Debug)]
pub struct HealthConcern {
    id: u64,
    name: String,
    readiness: Readiness,
}

/// The body of `/readyz`.
#[derive(Debug, Serialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReadinessReport {
    pub(super) ready: bool,
    draining: bool,
    waiting_for: Vec<&'static str>,
    concerns: Vec<ReportedConcern>,
    /// How many concerns were left out because of [`MAX_REPORTED_CONCERNS`].
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted: Option<usize>,
}

#[derive(Debug, Serialize, PartialEq, Eq)]
struct ReportedConcern {
    name: String,
    reason: String,
}

impl Readiness {
    /// Creates a state without latches, in which the daemon is ready.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the daemon unready until the returned latch is dropped. The report lists `name` under
    /// `waitingFor`.
    pub fn latch(&self, name: &'static str) -> ReadinessLatch {
        let mut state = self.state();
        let id = state.allocate_id();
        state.latches.insert(id, name);

        ReadinessLatch {
            id,
            readiness: self.clone(),
        }
    }

    /// Registers a component called `name`. It appears in the report only from
    /// [`HealthConcern::raise`] until [`HealthConcern::clear`].
    pub fn concern(&self, name: impl Into<String>) -> HealthConcern {
        let id = self.state().allocate_id();
        HealthConcern {
            id,
            name: name.into(),
            readiness: self.clone(),
        }
    }

    /// Makes the daemon unready permanently.
    pub fn drain(&self) {
        self.state().draining = true;
    }

    /// Returns whether all latches are released and the drain has not begun.
    pub fn is_ready(&self) -> bool {
        self.state().is_ready()
    }

    pub(super) fn report(&self) -> ReadinessReport {
        let state = self.state();
        let to_reported = |(name, reason): &(String, String)| ReportedConcern {
            name: name.clone(),
            reason: reason.clone(),
        };

        ReadinessReport {
            ready: state.is_ready(),
            draining: state.draining,
            waiting_for: state.latches.values().copied().collect(),
            concerns: state
                .concerns
                .values()
                .take(MAX_REPORTED_CONCERNS)
                .map(to_reported)
                .collect(),
            omitted: state
                .concerns
                .len()
                .checked_sub(MAX_REPORTED_CONCERNS)
                .filter(|omitted| *omitted > 0),
        }
    }

    fn state(&self) -> MutexGuard<'_, ReadinessState> {
        self.0.lock()
    }
}

impl ReadinessState {
    fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn is_ready(&self) -> bool {
        self.latches.is_empty() && !self.draining
    }
}

impl ReadinessLatch {
    /// Releases the latch. This is the same as dropping it, but states the intent.
    pub fn release(self) {
        drop(self);
    }
}

impl Drop for ReadinessLatch {
    fn drop(&mut self) {
        self.readiness.state().latches.remove(&self.id);
    }
}

impl HealthConcern {
    /// Reports a problem, replacing any earlier one. Anyone who can reach the admin server sees
    /// `reason`, so it must not contain secrets.
    pub fn raise(&self, reason: impl Into<String>) {
        let problem = (self.name.clone(), reason.into());
        self.readiness.state().concerns.insert(self.id, problem);
    }

    /// Removes the problem from the report.
    pub fn clear(&self) {
        self.readiness.state().concerns.remove(&self.id);
    }
}

impl Drop for HealthConcern {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_json(readiness: &Readiness) -> String {
        serde_json::to_string(&readiness.report()).unwrap()
    }

    #[test]
    fn every_latch_has_to_be_dropped() {
        let readiness = Readiness::new();
        let policies = readiness.latch("policies");
        let listener = readiness.clone().latch("listener");
        assert!(!readiness.is_ready());
        assert_eq!(
            report_json(&readiness),
            r#"{"ready":false,"draining":false,"waitingFor":["policies","listener"],"concerns":[]}"#
        );

        policies.release();
        assert!(!readiness.is_ready());

        drop(listener);
        assert!(readiness.is_ready());
    }

    #[test]
    fn a_concern_is_reported_and_does_not_affect_readiness() {
        let readiness = Readiness::new();
        let backend = readiness.concern("policy/payments");

        backend.raise("no connection");
        backend.raise("connection refused");
        assert_eq!(
            report_json(&readiness),
            concat!(
                r#"{"ready":true,"draining":false,"waitingFor":[],"#,
                r#""concerns":[{"name":"policy/payments","reason":"connection refused"}]}"#
            )
        );

        backend.clear();
        let clean = r#"{"ready":true,"draining":false,"waitingFor":[],"concerns":[]}"#;
        assert_eq!(report_json(&readiness), clean);

        backend.raise("again");
        drop(backend);
        assert_eq!(report_json(&readiness), clean);
    }

    #[test]
    fn a_drain_is_permanent_and_reports_stay_small() {
        let readiness = Readiness::new();
        let concerns: Vec<_> = (0..MAX_REPORTED_CONCERNS + 3)
            .map(|n| readiness.concern(format!("{n}")))
            .collect();

        for concern in &concerns {
            concern.raise("down");
        }
        readiness.drain();

        let report = readiness.report();
        assert_eq!(
            (report.ready, report.concerns.len(), report.omitted),
            (false, MAX_REPORTED_CONCERNS, Some(3))
        );
    }
}
