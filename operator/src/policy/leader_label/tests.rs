use kube::runtime::{reflector::store::Writer, watcher::Event};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::json;

use super::{
    plan::{
        LeaseReport::{Lease, NoLease, Silent},
        next_write,
    },
    *,
};
use crate::policy::pod::LeaderLabel::{self, Leading, Pending};

/// Returns a pod whose name and uid are its index.
fn annotated_pod(namespace: &str, index: usize, leader: &str) -> ObservedPod {
    let name = index.to_string();
    let pod = json!({
        "metadata": {
            "namespace": namespace, "name": name, "uid": name,
            "annotations": {"pawl.dev/leader": leader},
        },
        "spec": {"initContainers": [{"name": "pawl-sidecar"}]},
    });
    serde_json::from_value(pod).unwrap()
}

fn group(states: &[(Option<LeaderLabel>, LeaseReport)]) -> Vec<Candidate> {
    let candidates = states.iter().enumerate().map(|(index, &(label, report))| {
        let mut pod = annotated_pod("shop", index, "jobs/leader");
        pod.leader_label = label;
        let pod = Arc::new(pod);
        Candidate { pod, report }
    });
    candidates.collect()
}

/// Applies a write unless its pod has changed, as the API server does. Returns the pod's index.
fn apply(group: &mut [Candidate], write: &LabelWrite) -> Option<usize> {
    let index = group
        .iter()
        .position(|it| Arc::ptr_eq(&it.pod, &write.pod))?;
    // `write` still refers to the pod, so this creates a new version.
    Arc::make_mut(&mut group[index].pod).leader_label = write.label;
    Some(index)
}

#[test]
fn the_label_goes_to_the_highest_token_after_the_old_one_is_removed() {
    let stays: &[_] = &[];
    let goes: &[_] = &[(0, None)];
    let moves: &[_] = &[(0, None), (1, Some(Pending)), (1, Some(Leading))];

    for (leader, standby, expected) in [
        (Lease(1), NoLease, stays),
        (Lease(2), Lease(1), stays),
        (Lease(1), Lease(1), stays),
        (Silent, NoLease, stays),
        (Silent, Silent, stays),
        (NoLease, NoLease, goes),
        (NoLease, Silent, goes),
        (NoLease, Lease(1), moves),
        (Silent, Lease(1), moves),
        (Lease(1), Lease(2), moves),
    ] {
        let mut group = group(&[(Some(Leading), leader), (None, standby)]);
        let mut writes = Vec::new();
        for polled in [1, 0].repeat(5) {
            if let Some(write) = next_write(&group[polled], group.iter()) {
                writes.push((apply(&mut group, &write).unwrap(), write.label));
            }
        }

        assert_eq!(writes, expected, "{leader:?} and {standby:?}");
    }
}

/// Plans writes from outdated states and arbitrary reports, and applies them late and in any order.
/// Returns the largest number of leaders. `first_step` replaces the value `pending`.
fn most_leaders_under_delays(first_step: LeaderLabel) -> usize {
    let mut rng = StdRng::seed_from_u64(1);
    let mut stored = group(&[(None, Silent); 3]);
    let mut history = vec![stored.clone()];
    let mut in_flight: Vec<LabelWrite> = Vec::new();

    for _ in 0..20_000 {
        let moment = rng.random_range(history.len().saturating_sub(4)..history.len());
        let mut seen = history[moment].clone();
        for candidate in &mut seen {
            candidate.report = [NoLease, Silent, Lease(1), Lease(2)][rng.random_range(0..4)];
        }
        in_flight.extend(next_write(&seen[rng.random_range(0..3)], seen.iter()));

        if in_flight.len() > 3 {
            let mut write = in_flight.swap_remove(rng.random_range(0..4));
            write.label = write.label.map(|label| label.max(first_step));
            if apply(&mut stored, &write).is_some() {
                history.push(stored.clone());
            }
        }
    }

    let leads = |it: &&Candidate| it.pod.leader_label == Some(Leading);
    let counts = history.iter().map(|it| it.iter().filter(leads).count());
    counts.max().unwrap()
}

#[test]
fn delayed_writes_and_a_lagging_watch_cause_two_leaders_only_without_the_first_step() {
    assert_eq!(most_leaders_under_delays(Pending), 1);
    assert!(most_leaders_under_delays(Leading) > 1);
}

/// Reports a created or changed pod to the table, and returns the new loops.
fn record(table: &mut CandidateTable, pod: &ObservedPod) -> Vec<CandidateLoop> {
    let mut cache = Writer::default();
    cache.apply_watcher_event(&Event::Apply(pod.clone()));
    table.record_changes(&[Arc::new(pod.clone())], &cache.as_reader())
}

#[test]
fn a_report_counts_only_for_its_own_namespace_and_key() {
    let mut table = CandidateTable::new();
    let mut leader = annotated_pod("shop", 0, "jobs/leader");
    leader.leader_label = Some(Leading);
    record(&mut table, &leader);

    for (liar, written) in [
        (annotated_pod("other", 1, "jobs/leader"), "1"),
        (annotated_pod("shop", 2, "jobs/other"), "2"),
        (annotated_pod("shop", 3, "jobs/leader"), "0"),
    ] {
        record(&mut table, &liar);
        let write = table.record_report(&liar, Lease(u64::MAX)).unwrap();
        assert_eq!(pod::uid(&write.pod), written);
    }
}

#[test]
fn a_pod_has_one_loop_and_only_while_it_is_a_candidate() {
    let mut table = CandidateTable::new();
    let too_long = format!("jobs/{}", "k".repeat(100_000));
    for leader in ["", &too_long] {
        assert!(record(&mut table, &annotated_pod("shop", 0, leader)).is_empty());
    }

    let pod = annotated_pod("shop", 0, "jobs/leader");
    let loops = record(&mut table, &pod);
    assert!(record(&mut table, &pod).is_empty());
    assert!(!loops[0].removed.is_cancelled());

    let without_the_pod = Writer::default();
    table.record_changes(&[Arc::new(pod)], &without_the_pod.as_reader());
    assert!(loops[0].removed.is_cancelled());
    assert!(table.namespaces.is_empty());
}
