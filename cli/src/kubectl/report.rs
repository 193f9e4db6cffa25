//! Combines the lists of all sidecars into one report by key.

use std::{cmp::Reverse, collections::BTreeMap};

use pawl_api::{KeyState, ListedLease, ListedWaiter, Overview, OverviewList};
use pawl_lock::{Key, permit};
use serde::Serialize;

use super::{
    cluster::{ClusterOptions, PodFailure, SidecarPod, ask_each},
    deadlock::{self, BlockedOwner},
};
use crate::{describe::describe_key, error::CliError};

/// For how many keys without a holder the backend is asked.
const MAX_BACKEND_QUERIES: usize = 32;

/// The state of all locks of the selected pods. This is also the plugin's JSON output.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    /// The keys that are held or awaited, oldest first.
    pub(super) keys: Vec<KeyReport>,
    pub(super) deadlocks: Vec<Vec<BlockedOwner>>,
    pub(super) asked_pods: usize,
    pub(super) failures: Vec<PodFailure>,
    pub(super) pods_without_sidecar: Vec<String>,
    /// The number of leases and waiters that the sidecars left out because of their limit.
    pub(super) omitted: u64,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyReport {
    pub(super) namespace: String,
    pub(super) policy: String,
    pub(super) key: String,
    /// The leases, oldest first.
    pub(super) leases: Vec<PodLease>,
    /// The waiters, oldest first.
    pub(super) waiters: Vec<PodWaiter>,
    /// What the backend says, if none of the pods holds the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) at_backend: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct PodLease {
    pub(super) pod: SidecarPod,
    #[serde(flatten)]
    pub(super) lease: ListedLease<'static>,
}

#[derive(Debug, Serialize)]
pub(super) struct PodWaiter {
    pub(super) pod: SidecarPod,
    #[serde(flatten)]
    pub(super) waiter: ListedWaiter<'static>,
    /// The same as in `waiter`, whose JSON omits it if it is false.
    #[serde(rename = "forPermit")]
    for_permit: bool,
}

/// The reports of keys by their namespace, policy and key.
type KeyIndex = BTreeMap<(String, String, String), KeyReport>;

impl Report {
    /// Asks all selected pods. With `only_key`, the report is limited to that key and its permits.
    pub(super) fn collect(
        cluster: &ClusterOptions,
        only_key: Option<&Key>,
    ) -> Result<Self, CliError> {
        let pods = cluster.list_pods()?;
        let responses = ask_each(&pods.with_sidecar, |pod| list(cluster, pod, only_key));

        let mut report = Self {
            asked_pods: responses.len(),
            pods_without_sidecar: pods.without_sidecar,
            ..Self::default()
        };
        let mut index = KeyIndex::new();
        for (pod, response) in pods.with_sidecar.into_iter().zip(responses) {
            match response {
                Ok(overview) => report.add_overview(&mut index, &pod, overview),
                Err(error) => report.failures.push(PodFailure { pod, error }),
            }
        }

        report.keys.extend(index.into_values());
        report.sort();
        report.deadlocks = deadlock::find_cycles(&report.keys);
        if let Some(only_key) = only_key {
            report.retain_key(only_key.as_str());
        }
        report.ask_backends(cluster);
        Ok(report)
    }

    fn add_overview(&mut self, index: &mut KeyIndex, pod: &SidecarPod, overview: OverviewList) {
        for policy in overview.policies {
            self.omitted = self.omitted.saturating_add(count_omitted(&policy));

            for lease in policy.leases {
                let key = key_report(index, pod, &policy.policy, &lease.key);
                let pod = pod.clone();
                key.leases.push(PodLease { pod, lease });
            }
            for waiter in policy.waiting {
                let key = key_report(index, pod, &policy.policy, &waiter.key);
                let pod = pod.clone();
                key.waiters.push(PodWaiter {
                    pod,
                    for_permit: waiter.for_permit,
                    waiter,
                });
            }
        }
    }

    /// Sorts everything by age. A key is as old as its oldest lease, or else its oldest waiter.
    fn sort(&mut self) {
        for key in &mut self.keys {
            key.leases.sort_by_key(|it| Reverse(it.lease.held_for_ms));
            key.waiters.sort_by_key(|it| Reverse(it.waiter.waited_ms));
        }

        self.keys.sort_by_key(|key| {
            let held_for_ms = key.leases.first().map(|it| it.lease.held_for_ms);
            Reverse(held_for_ms.or(key.longest_wait_ms()))
        });
    }

    fn retain_key(&mut self, name: &str) {
        let is_selected = |key: &str| permit::belongs_to(key, name);
        self.keys.retain(|key| is_selected(&key.key));
        self.deadlocks
            .retain(|cycle| cycle.iter().any(|blocked| is_selected(&blocked.key)));
    }

    /// Asks the backend about the keys that none of the pods holds, through a pod that waits.
    fn ask_backends(&mut self, cluster: &ClusterOptions) {
        let unheld = self.keys.iter_mut().filter(|key| key.leases.is_empty());
        let unheld: Vec<&mut KeyReport> = unheld.take(MAX_BACKEND_QUERIES).collect();

        let responses = ask_each(&unheld, |key| {
            let policy = format!("--policy={}", key.policy);
            let args = [&policy, "--output=json", "--", &key.key];
            cluster.query_pawl::<KeyState<'_>>(&key.waiters[0].pod, "who", &args)
        });

        for (key, response) in unheld.into_iter().zip(responses) {
            key.at_backend = Some(match response {
                Ok(state) => describe_key(&state),
                Err(error) => format!("the state of {} is unknown: {error}", key.key),
            });
        }
    }
}

/// Returns how many leases and waiters a sidecar has left out because of its limit.
fn count_omitted(overview: &Overview<'_>) -> u64 {
    let listed = overview.leases.len() + overview.waiting.len();
    let total = overview.lease_count.saturating_add(overview.waiter_count);
    total.saturating_sub(listed as u64)
}

/// Returns the list of a pod. It has all keys, which are needed to find deadlocks, unless the
/// sidecar's limit may hide `only_key` then.
fn list(
    cluster: &ClusterOptions,
    pod: &SidecarPod,
    only_key: Option<&Key>,
) -> Result<OverviewList, String> {
    let run = |args: &[&str]| cluster.query_pawl::<OverviewList>(pod, "list", args);

    let overview = run(&["--output=json"])?;
    match only_key {
        Some(key) if overview.policies.iter().any(|it| count_omitted(it) > 0) => {
            run(&["--output=json", "--", key.as_str()])
        }
        _ => Ok(overview),
    }
}

impl KeyReport {
    pub(super) fn longest_wait_ms(&self) -> Option<u64> {
        self.waiters.first().map(|it| it.waiter.waited_ms)
    }
}

fn key_report<'a>(
    index: &'a mut KeyIndex,
    pod: &SidecarPod,
    policy: &str,
    key: &str,
) -> &'a mut KeyReport {
    let id = (pod.namespace.clone(), policy.into(), key.into());
    index.entry(id).or_insert_with(|| KeyReport {
        namespace: pod.namespace.clone(),
        policy: policy.into(),
        key: key.into(),
        ..KeyReport::default()
    })
}
