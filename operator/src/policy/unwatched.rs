//! Finds the pods that mount a policy although the operator does not watch them, such as those with
//! a sidecar that is written by hand (invariant: One backend for each key).
//!
//! Such a sidecar cannot confirm anything, so it may have leases until its pod has ended. Watching
//! all pods of a cluster would be expensive. Instead, a namespace's pods are listed once the policy
//! has left its ConfigMap, in a move or a deletion:
//!
//! - The pods in that first list are waited for. Later pods have never mounted the policy.
//! - A pod may have ended just before, so the time of the list counts as an exit.
//!
//! Nothing is stored. A new leader makes a new first list, which can only prolong the wait.

use std::{collections::HashMap, time::Duration};

use kube::ResourceExt as _;
use pawl_lock::Instant;

use super::{
    apply::ApplyError,
    context::ReconcileContext,
    moves::UnwatchedHolders,
    pod::{self, ObservedPod},
};

/// How often the pods are listed again while one of them is waited for.
pub(super) const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// The unwatched pods of each policy that has left its ConfigMap, by namespace and policy name.
#[derive(Debug, Default)]
pub(super) struct UnwatchedPods(HashMap<(String, String), PodList>);

#[derive(Debug)]
struct PodList {
    /// Identifies the withdrawal or the deletion that the first list has followed.
    removal: String,
    /// The pods of the first list that still run.
    running: Vec<ObservedPod>,
    last_exit: Instant,
    listed_at: Instant,
}

impl UnwatchedPods {
    /// Returns the possible holders, or `None` if the pods have not been listed since `removal`.
    pub(super) fn get(
        &self,
        namespace: &str,
        policy: &str,
        removal: &str,
    ) -> Option<UnwatchedHolders> {
        let list = self.find(namespace, policy, removal)?;
        Some(UnwatchedHolders {
            pods: list.running.iter().map(ObservedPod::name_any).collect(),
            last_exit: list.last_exit,
        })
    }

    /// Forgets the policies for whose namespace and name `is_needed` returns false.
    pub(super) fn retain(&mut self, is_needed: impl Fn(&str, &str) -> bool) {
        self.0
            .retain(|(namespace, policy), _| is_needed(namespace, policy));
    }

    fn find(&self, namespace: &str, policy: &str, removal: &str) -> Option<&PodList> {
        let list = self.0.get(&(namespace.to_owned(), policy.to_owned()))?;
        (list.removal == removal).then_some(list)
    }

    fn is_due(&self, namespace: &str, policy: &str, removal: &str, now: Instant) -> bool {
        self.find(namespace, policy, removal).is_none_or(|list| {
            !list.running.is_empty() && now.saturating_since(list.listed_at) >= LIST_INTERVAL
        })
    }
}

impl PodList {
    /// Drops the pods that have ended or are watched now, given all that mount the policy.
    fn update(
        &mut self,
        listed: &[ObservedPod],
        is_holder: impl Fn(&ObservedPod) -> bool,
        now: Instant,
    ) {
        self.listed_at = now;
        self.running.retain(|pod| {
            let exit = match listed.iter().find(|it| pod::uid(it) == pod::uid(pod)) {
                Some(current) if is_holder(current) => return true,
                Some(_) => now,
                // A list does not show whether the deletion was forced.
                None => now.saturating_add(pod::max_runtime_after_deletion(pod)),
            };
            self.last_exit = self.last_exit.max(exit);
            false
        });
    }
}

impl ReconcileContext {
    /// Lists the pods that mount a policy, if that is due. The caller must have seen that the
    /// policy has left its ConfigMap, and `removal` must differ each time that happens.
    pub(super) async fn refresh_unwatched_pods(
        &self,
        namespace: &str,
        policy: &str,
        removal: &str,
    ) -> Result<(), ApplyError> {
        let start = self.clock.now();
        if !self
            .unwatched
            .lock()
            .is_due(namespace, policy, removal, start)
        {
            return Ok(());
        }

        let mut listed = self.writer.list_pods_mounting(namespace, policy).await?;
        let now = self.clock.now();
        let watched = self.pods_referencing(namespace, policy);
        let is_holder = |pod: &ObservedPod| {
            let mut tracked = watched.iter().filter(|it| pod::may_hold_leases(it));
            !pod.has_terminated && !tracked.any(|it| pod::uid(it) == pod::uid(pod))
        };

        let key = (namespace.to_owned(), policy.to_owned());
        let mut unwatched = self.unwatched.lock();
        if let Some(list) = unwatched.0.get_mut(&key).filter(|it| it.removal == removal) {
            list.update(&listed, is_holder, now);
        } else {
            listed.retain(is_holder);
            let list = PodList {
                removal: removal.to_owned(),
                running: listed,
                last_exit: now,
                listed_at: now,
            };
            unwatched.0.insert(key, list);
        }
        Ok(())
    }
}
