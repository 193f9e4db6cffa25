//! Tracks the reports from each pod's sidecar and, for each policy, when the last pod that may have
//! held a lease terminated.

use std::{collections::HashMap, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use pawl_lock::Instant;

use super::{
    pod::{self, PodState},
    report::{PolicyReport, Report},
};

/// The upper limit of `lease.maxTtl`. Every lease expires after this long without a renewal.
const MAX_TTL: Duration = Duration::from_hours(1);

/// Tracks the sidecars of all pods whose containers have not terminated.
#[derive(Debug)]
pub(super) struct Sidecars {
    by_uid: HashMap<String, Sidecar>,
    /// For each (namespace, policy), the time by which the last pod that may have held a lease has
    /// stopped running. It is in the future while a deleted pod is still in its grace period.
    ended: HashMap<(String, String), Instant>,
    /// When this leader first listed the pods. It knows nothing about pods that terminated earlier.
    listed: Instant,
}

/// What the operator has learned from polling one sidecar.
#[derive(Debug, Default)]
pub(super) struct Sidecar {
    /// The latest report. It is discarded only after two consecutive failed polls, because a
    /// briefly overloaded node must not change the conditions of its pods' policies.
    report: Option<Report>,
    /// The number of polls that have failed since the last successful one.
    misses: u8,
    /// When the sidecar stopped responding or fell behind the newest policies. `None` while it is
    /// in sync or has not been polled.
    pub(super) out_of_sync_since: Option<Instant>,
    /// Whether the sidecar was already running when this replica became the leader, and has since
    /// neither responded nor failed two polls.
    pub(super) is_inherited: bool,
}

impl Sidecars {
    /// Creates a tracker from the initial list of pods.
    pub(super) fn new<'a>(pods: impl Iterator<Item = &'a Pod>, listed: Instant) -> Self {
        let initial_state = |pod: &Pod| Sidecar {
            is_inherited: matches!(pod::state(pod), PodState::Running(_)),
            ..Sidecar::default()
        };
        let by_uid = pods
            .filter(|pod| !pod::has_ended(pod))
            .map(|pod| (pod::uid(pod).to_owned(), initial_state(pod)))
            .collect();

        Self {
            by_uid,
            ended: HashMap::new(),
            listed,
        }
    }

    pub(super) fn get(&self, pod: &Pod) -> Option<&Sidecar> {
        self.by_uid.get(pod::uid(pod))
    }

    pub(super) fn get_mut(&mut self, pod: &Pod) -> Option<&mut Sidecar> {
        self.by_uid.get_mut(pod::uid(pod))
    }

    /// Records that a pod was created, changed or deleted.
    pub(super) fn note(&mut self, pod: &Pod, is_deleted: bool, now: Instant) {
        if is_deleted || pod::has_ended(pod) {
            return self.note_end(pod, now);
        }

        let sidecar = self.by_uid.entry(pod::uid(pod).to_owned()).or_default();
        // A pod loses its IP address when its sandbox is recreated, which also restarts the
        // sidecar.
        if pod::state(pod) == PodState::Starting {
            *sidecar = Sidecar::default();
        }
    }

    /// Records that a pod has terminated or was deleted. Its leases may still exist on the backend,
    /// so it counts as a possible holder for each of its policies, unless its last poll succeeded
    /// and did not list that policy.
    fn note_end(&mut self, pod: &Pod, now: Instant) {
        let sidecar = self.by_uid.remove(pod::uid(pod)).unwrap_or_default();
        let may_hold = |policy: &&str| match (&sidecar.report, sidecar.misses) {
            // The sidecar was never polled, so it counts unless the pod never got far enough to run
            // it.
            (None, 0) => pod::may_lock(pod),
            (Some(report), 0) => report.policies.contains_key(*policy),
            _ => true,
        };

        self.ended
            .retain(|_, at| now.saturating_since(*at) < MAX_TTL);

        for policy in pod::policies(pod).into_iter().filter(may_hold) {
            let key = (pod::name(pod).0.to_owned(), policy.to_owned());
            let exit_time = self.ended.entry(key).or_insert(now);
            *exit_time = now.saturating_add(pod::linger(pod)).max(*exit_time);
        }
    }

    /// Returns the time since the last pod that may have held a lease of the policy terminated. The
    /// result never exceeds the time since the pods were first listed.
    pub(super) fn quiet(&self, namespace: &str, policy: &str, now: Instant) -> Duration {
        let last_exit = self.ended.get(&(namespace.to_owned(), policy.to_owned()));
        now.saturating_since(last_exit.copied().unwrap_or(self.listed))
    }
}

impl Sidecar {
    pub(super) fn report_on(&self, policy: &str) -> Option<&PolicyReport> {
        self.report.as_ref()?.policies.get(policy)
    }

    /// Returns whether the sidecar had read the newest policies when it was last polled.
    pub(super) fn is_in_sync(&self) -> bool {
        self.report.is_some() && self.out_of_sync_since.is_none()
    }

    /// Records the result of a poll, where `report` is `None` if the poll failed. Returns whether
    /// the pod's policies need to be reconciled.
    pub(super) fn note(&mut self, report: Option<Report>, is_in_sync: bool, now: Instant) -> bool {
        // A policy that is waiting for this pod can proceed once the pod is in sync, even if the
        // report is unchanged.
        let has_caught_up = is_in_sync && !self.is_in_sync();
        self.out_of_sync_since = (!is_in_sync).then(|| self.out_of_sync_since.unwrap_or(now));

        self.misses = match report {
            Some(_) => 0,
            None => self.misses.saturating_add(1),
        };
        // Tolerate a single failed poll by keeping the previous report.
        if self.misses == 1 {
            return false;
        }

        let is_new = std::mem::take(&mut self.is_inherited) || self.report != report;
        self.report = report;
        is_new || has_caught_up
    }
}

#[cfg(test)]
mod tests;
