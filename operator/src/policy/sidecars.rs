//! The answers of each pod's sidecar, and when the last pod ended that may have held a lease of a policy.

use std::{collections::HashMap, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use pawl_lock::Instant;

use super::{
    pod::{self, PodState},
    report::{PolicyReport, Report},
};

/// Upper limit of `lease.maxTtl`: without a renewal, every lease has expired after this time.
const MAX_TTL: Duration = Duration::from_hours(1);

/// The sidecars of all pods whose containers have not ended.
#[derive(Debug)]
pub(super) struct Sidecars {
    by_uid: HashMap<String, Sidecar>,
    /// By namespace and policy: when the containers of the last pod have ended that may have held a lease. It may be ahead.
    ended: HashMap<(String, String), Instant>,
    /// When the pods were first listed. What happened before is unknown.
    listed: Instant,
}

/// The answers of one sidecar.
#[derive(Debug, Default)]
pub(super) struct Sidecar {
    /// The last report. It is dropped only after the second missed answer in a row, because a short overload of a node
    /// must not change the conditions of its policies.
    report: Option<Report>,
    /// The number of missed answers in a row.
    misses: u8,
    /// Since when it does not answer, or has not read the newest policies.
    pub(super) out_of_sync_since: Option<Instant>,
    /// Whether it ran before this leader began, and has neither answered nor missed two answers since.
    pub(super) is_inherited: bool,
}

impl Sidecars {
    /// Begins with the first list of pods.
    pub(super) fn new<'a>(pods: impl Iterator<Item = &'a Pod>, listed: Instant) -> Self {
        let sidecar = |pod: &Pod| Sidecar {
            is_inherited: matches!(pod::state(pod), PodState::Running(_)),
            ..Sidecar::default()
        };
        let pods = pods.filter(|pod| !pod::has_ended(pod));
        let by_uid = pods.map(|pod| (pod::uid(pod).to_owned(), sidecar(pod)));
        Self {
            by_uid: by_uid.collect(),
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

    /// Notes that a pod was created, changed or deleted.
    pub(super) fn note(&mut self, pod: &Pod, is_deleted: bool, now: Instant) {
        if is_deleted || pod::has_ended(pod) {
            return self.note_end(pod, now);
        }
        let sidecar = self.by_uid.entry(pod::uid(pod).to_owned()).or_default();
        // A pod loses its address when its sandbox is created again.
        if pod::state(pod) == PodState::Starting {
            *sidecar = Sidecar::default();
        }
    }

    /// Leases of an ended pod may still exist at the backend, unless its last answer no longer listed their policy.
    fn note_end(&mut self, pod: &Pod, now: Instant) {
        let last = self.by_uid.remove(pod::uid(pod)).unwrap_or_default();
        let may_hold = |policy: &&str| match (&last.report, last.misses) {
            (None, 0) => pod::may_lock(pod),
            (Some(report), 0) => report.policies.contains_key(*policy),
            _ => true,
        };
        self.ended
            .retain(|_, at| now.saturating_since(*at) < MAX_TTL);
        for policy in pod::policies(pod).into_iter().filter(may_hold) {
            let key = (pod::name(pod).0.to_owned(), policy.to_owned());
            let end = self.ended.entry(key).or_insert(now);
            *end = now.saturating_add(pod::linger(pod)).max(*end);
        }
    }

    /// Time since the last pod ended that may have held a lease of the policy, but at most since the pods were first
    /// listed.
    pub(super) fn quiet(&self, namespace: &str, policy: &str, now: Instant) -> Duration {
        let ended = self.ended.get(&(namespace.to_owned(), policy.to_owned()));
        now.saturating_since(ended.copied().unwrap_or(self.listed))
    }
}

impl Sidecar {
    pub(super) fn report_on(&self, policy: &str) -> Option<&PolicyReport> {
        self.report.as_ref()?.policies.get(policy)
    }

    /// Whether it had read the newest policies when it was last asked.
    pub(super) fn is_in_sync(&self) -> bool {
        self.report.is_some() && self.out_of_sync_since.is_none()
    }

    /// Notes an answer, or `None` for a missed one. Returns whether its policies have to be reconciled.
    pub(super) fn note(&mut self, report: Option<Report>, is_in_sync: bool, now: Instant) -> bool {
        // A policy that waits for the pod can go on once the pod is in sync, whatever it reports.
        let has_caught_up = is_in_sync && !self.is_in_sync();
        self.out_of_sync_since = (!is_in_sync).then(|| self.out_of_sync_since.unwrap_or(now));
        self.misses = match report {
            Some(_) => 0,
            None => self.misses.saturating_add(1),
        };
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
