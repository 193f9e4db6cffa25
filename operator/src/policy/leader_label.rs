//! Keeps the label `pawl.dev/leading` on the pod that holds the key in its annotation
//! `pawl.dev/leader`. This is unrelated to the election of the operator's own leader.
//!
//! Each pod with the annotation or the label is a *candidate*, and has a loop that polls its sidecar
//! and makes the write that [`plan`] returns. Other pods cost nothing here.
//!
//! A pod may respond slowly, and with anything. Its report therefore counts only in its own
//! namespace, and one namespace can occupy only a part of the concurrent calls.

use std::{collections::HashMap, sync::Arc, time::Duration};

use kube::runtime::reflector::Store;
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    context::ReconcileContext,
    pod::{self, ObservedPod},
};
use crate::watch::is_deleted;
use plan::{Candidate, LabelWrite, LeaseReport};

mod plan;

/// The pause between two polls of a candidate.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a write, which lets the watch deliver it. It also limits the writes that a pod
/// can cause by changing its report.
const PAUSE_AFTER_WRITE: Duration = Duration::from_millis(100);
/// The pause after a write that the API server has refused, or not responded to.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(2);
/// The maximum number of concurrent polls and writes.
const MAX_CALLS: usize = 128;
/// How many of those may be for one namespace.
const MAX_CALLS_PER_NAMESPACE: usize = 32;

/// All candidates, as of one moment of the pods' watch.
pub(super) struct CandidateTable {
    namespaces: HashMap<String, NamespaceCandidates>,
    calls: Arc<Semaphore>,
}

struct NamespaceCandidates {
    /// Each candidate, with the guard that ends its [`CandidateLoop`].
    by_uid: HashMap<String, (Candidate, DropGuard)>,
    calls: Arc<Semaphore>,
}

/// The work for one pod, which lasts while that pod is a candidate.
pub(super) struct CandidateLoop {
    namespace: String,
    uid: String,
    removed: CancellationToken,
    namespace_calls: Arc<Semaphore>,
    all_calls: Arc<Semaphore>,
}

impl CandidateTable {
    pub(super) fn new() -> Self {
        Self {
            namespaces: HashMap::new(),
            calls: Arc::new(Semaphore::new(MAX_CALLS)),
        }
    }

    /// Records one whole batch of the watch that fills `cache`. Returns the loops of the new
    /// candidates, which the caller must run.
    pub(super) fn record_changes(
        &mut self,
        pods: &[Arc<ObservedPod>],
        cache: &Store<ObservedPod>,
    ) -> Vec<CandidateLoop> {
        let mut loops = Vec::new();
        for pod in pods {
            if (pod.leader_label.is_some() || pod::may_lead(pod)) && !is_deleted(cache, pod) {
                loops.extend(self.insert_or_update(pod));
            } else {
                self.remove(pod);
            }
        }
        loops
    }

    fn insert_or_update(&mut self, pod: &Arc<ObservedPod>) -> Option<CandidateLoop> {
        let (namespace, uid) = (pod::namespace(pod), pod::uid(pod));
        if let Some(candidate) = self.get_mut(namespace, uid) {
            candidate.pod = Arc::clone(pod);
            return None;
        }

        let candidates = self.namespaces.entry(namespace.to_owned());
        let candidates = candidates.or_insert_with(|| NamespaceCandidates {
            by_uid: HashMap::new(),
            calls: Arc::new(Semaphore::new(MAX_CALLS_PER_NAMESPACE)),
        });

        let candidate = Candidate {
            pod: Arc::clone(pod),
            report: LeaseReport::Silent,
        };
        let removed = CancellationToken::new();
        let guard = removed.clone().drop_guard();
        candidates.by_uid.insert(uid.to_owned(), (candidate, guard));

        Some(CandidateLoop {
            namespace: namespace.to_owned(),
            uid: uid.to_owned(),
            removed,
            namespace_calls: Arc::clone(&candidates.calls),
            all_calls: Arc::clone(&self.calls),
        })
    }

    fn remove(&mut self, pod: &ObservedPod) {
        let namespace = pod::namespace(pod);
        if let Some(candidates) = self.namespaces.get_mut(namespace) {
            candidates.by_uid.remove(pod::uid(pod));
            if candidates.by_uid.is_empty() {
                self.namespaces.remove(namespace);
            }
        }
    }

    fn get_mut(&mut self, namespace: &str, uid: &str) -> Option<&mut Candidate> {
        let (candidate, _) = self.namespaces.get_mut(namespace)?.by_uid.get_mut(uid)?;
        Some(candidate)
    }

    /// Records the result of a poll, and returns the write that is due.
    fn record_report(&mut self, pod: &ObservedPod, report: LeaseReport) -> Option<LabelWrite> {
        let (namespace, uid) = (pod::namespace(pod), pod::uid(pod));
        self.get_mut(namespace, uid)?.report = report;

        let by_uid = &self.namespaces.get(namespace)?.by_uid;
        let (polled, _) = by_uid.get(uid)?;
        plan::next_write(polled, by_uid.values().map(|(candidate, _)| candidate))
    }
}

impl CandidateLoop {
    /// Runs until the pod is no longer a candidate. Cancel safe.
    pub(super) async fn run(self, context: Arc<ReconcileContext>) {
        let repeat = async {
            while let Some(pause) = self.step(&context).await {
                sleep(pause).await;
            }
        };
        self.removed.run_until_cancelled(repeat).await;
    }

    /// Syncs the label once the limits allow it. Returns the pause before the next step.
    async fn step(&self, context: &ReconcileContext) -> Option<Duration> {
        let _namespace_permit = self.namespace_calls.acquire().await.ok()?;
        let _permit = self.all_calls.acquire().await.ok()?;

        let pod = {
            let mut candidates = context.candidates.lock();
            Arc::clone(&candidates.get_mut(&self.namespace, &self.uid)?.pod)
        };
        // The box keeps the loops small while they wait.
        Some(Box::pin(sync_label(context, &pod)).await)
    }
}

/// Polls a candidate, makes at most one write, and returns the pause before the next poll.
async fn sync_label(context: &ReconcileContext, pod: &ObservedPod) -> Duration {
    let report = poll(context, pod).await;
    let write = context.candidates.lock().record_report(pod, report);
    let Some(LabelWrite { pod, label }) = write else {
        return POLL_INTERVAL;
    };

    let (namespace, name) = pod::namespace_and_name(&pod);
    match context.writer.write_leader_label(&pod, label).await {
        Ok(()) => {
            tracing::info!(
                namespace,
                pod = name,
                ?label,
                "updated a pod's leader label"
            );
            PAUSE_AFTER_WRITE
        }
        Err(error) if error.is_stale() => POLL_INTERVAL,
        Err(error) => {
            tracing::warn!(namespace, pod = name, %error, "failed to update a pod's leader label");
            PAUSE_AFTER_ERROR
        }
    }
}

async fn poll(context: &ReconcileContext, pod: &ObservedPod) -> LeaseReport {
    if !pod::may_lead(pod) {
        return LeaseReport::NoLease;
    }
    let Some(address) = pod::admin_address(pod) else {
        return LeaseReport::Silent;
    };

    let (namespace, name) = pod::namespace_and_name(pod);
    let client = &context.status_client;
    match client.fetch_report(address, namespace, name).await {
        Ok(report) => report
            .leader_token
            .map_or(LeaseReport::NoLease, LeaseReport::Lease),
        Err(error) => {
            tracing::debug!(namespace, pod = name, %error, "failed to fetch a leader candidate's status");
            LeaseReport::Silent
        }
    }
}

#[cfg(test)]
mod tests;
