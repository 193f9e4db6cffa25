//! Finds owners that wait for each other, as cycles in the wait-for graph.
//!
//! An owner is only a name, which all callers of a pod share by default. So a cycle is a possible
//! deadlock and no proof of one. For the same reason, an owner that waits for itself is ignored.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{cluster::SidecarPod, report::KeyReport};

/// How long a caller must have waited to be part of a cycle, in milliseconds.
const MIN_WAIT_MS: u64 = 10_000;

/// One step of a cycle: an owner that waits for a key that the next step's owner holds.
#[derive(Clone, Debug, Serialize)]
pub(super) struct BlockedOwner {
    pub(super) pod: SidecarPod,
    pub(super) owner: String,
    pub(super) key: String,
}

/// An owner's namespace, pod and name.
type OwnerId<'a> = (&'a str, &'a str, &'a str);

/// The state of a depth-first search.
#[derive(Default)]
struct Search<'a> {
    visited: BTreeSet<OwnerId<'a>>,
    /// The owners from the start of the search to the current one, each with the edge that it took.
    path: Vec<(OwnerId<'a>, BlockedOwner)>,
    cycles: Vec<Vec<BlockedOwner>>,
}

/// For each owner, the owners that it waits for, and why.
type WaitForGraph<'a> = BTreeMap<OwnerId<'a>, BTreeMap<OwnerId<'a>, BlockedOwner>>;

/// Returns at least one cycle for each group of owners that wait for each other.
pub(super) fn find_cycles(keys: &[KeyReport]) -> Vec<Vec<BlockedOwner>> {
    let graph = build_graph(keys);
    let mut search = Search::default();
    for &owner in graph.keys() {
        search.visit(&graph, owner);
    }
    search.cycles
}

fn build_graph(keys: &[KeyReport]) -> WaitForGraph<'_> {
    let mut graph = WaitForGraph::new();
    for key in keys {
        // A caller that takes any permit does not depend on the holder of a particular one.
        let waiters = key.waiters.iter().filter(|it| !it.waiter.for_permit);
        for waiting in waiters.filter(|it| it.waiter.waited_ms > MIN_WAIT_MS) {
            let from = owner_id(&waiting.pod, &waiting.waiter.owner);
            let holders = key
                .leases
                .iter()
                .map(|it| owner_id(&it.pod, &it.lease.owner));

            for to in holders.filter(|to| *to != from) {
                let edges = graph.entry(from).or_default();
                edges.entry(to).or_insert_with(|| BlockedOwner {
                    pod: waiting.pod.clone(),
                    owner: waiting.waiter.owner.to_string(),
                    key: key.key.clone(),
                });
            }
        }
    }
    graph
}

fn owner_id<'a>(pod: &'a SidecarPod, owner: &'a str) -> OwnerId<'a> {
    // The default owner of `pawl run` is `USER@HOST:PID`. Nested runs differ in their process ids,
    // but the outer one waits for whatever the inner one waits for.
    let without_pid = owner
        .rsplit_once(':')
        .filter(|(name, pid)| name.contains('@') && pid.parse::<u32>().is_ok());
    (
        &pod.namespace,
        &pod.name,
        without_pid.map_or(owner, |(name, _)| name),
    )
}

impl<'a> Search<'a> {
    fn visit(&mut self, graph: &WaitForGraph<'a>, owner: OwnerId<'a>) {
        if let Some(start) = self.path.iter().position(|(other, _)| *other == owner) {
            let steps = self.path[start..].iter().map(|(_, step)| step.clone());
            self.cycles.push(steps.collect());
            return;
        }
        if !self.visited.insert(owner) {
            return;
        }

        for (&next, step) in graph.get(&owner).into_iter().flatten() {
            self.path.push((owner, step.clone()));
            self.visit(graph, next);
            self.path.pop();
        }
    }
}
