use serde_json::json;

use super::*;
use crate::policy::report;

/// Returns a running pod whose containers may keep running for 15 s after its deletion.
fn pod(name: &str, policies: &str) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": name, "uid": name, "namespace": "shop", "annotations": {"pawl.dev/policies": policies}},
        "spec": {"initContainers": [{"name": "pawl-sidecar"}], "containers": [], "terminationGracePeriodSeconds": 5},
        "status": {"podIP": "10.0.0.1"},
    }))
    .unwrap()
}

fn at(seconds: u64) -> Instant {
    Instant::from_nanos(seconds * 1_000_000_000)
}

/// Returns a report that lists the policy `payments`.
fn report() -> Option<Report> {
    let entry = json!({"name": "payments", "namespace": "shop", "state": "Serving"});
    let body = json!({"identity": "a", "policies": [entry]}).to_string();
    report::parse(body.as_bytes(), "shop", "a").ok()
}

#[test]
fn a_report_outlasts_one_missed_answer() {
    let mut sidecar = Sidecar::default();
    assert!(sidecar.note(report(), true, at(0)));
    assert!(!sidecar.note(report(), true, at(0)));

    for _ in 0..3 {
        assert!(!sidecar.note(None, false, at(0)));
        assert!(sidecar.report_on("payments").is_some() && !sidecar.is_in_sync());
        assert!(sidecar.note(report(), true, at(0)), "it has caught up");
    }

    assert!(!sidecar.note(None, false, at(1)));
    assert!(
        sidecar.note(None, false, at(2)),
        "the second consecutive failure"
    );
    assert!(sidecar.report_on("payments").is_none());
    assert!(!sidecar.note(None, false, at(3)));
    assert_eq!(sidecar.out_of_sync_since, Some(at(1)));
}

/// After the second failed poll, the status of the sidecar's policies is updated without its
/// report.
#[test]
fn a_new_leader_waits_for_two_answers_of_a_silent_sidecar() {
    let pod = pod("a", "payments");
    let mut sidecars = Sidecars::new([&pod].into_iter(), at(0));
    let sidecar = sidecars.get_mut(&pod).unwrap();

    for is_decided in [false, true] {
        assert_eq!(sidecar.note(None, false, at(0)), is_decided);
        assert_eq!(sidecar.is_inherited, !is_decided);
    }
}

#[test]
fn quiet_time_counts_from_the_end_of_the_last_possible_holder() {
    let a = pod("a", "payments,orders");
    let mut b = pod("b", "payments");
    let mut sidecars = Sidecars::new([&a, &b].into_iter(), at(10));
    assert_eq!(sidecars.quiet("shop", "payments", at(15)).as_secs(), 5);

    for pod in [&a, &b] {
        sidecars.get_mut(pod).unwrap().note(report(), true, at(15));
    }

    // The first pod's containers may run until 30 s. The second pod terminates at 18 s, which must
    // not move that time back.
    sidecars.note(&a, true, at(15));
    b.status.as_mut().unwrap().phase = Some("Failed".to_owned());
    sidecars.note(&b, false, at(18));

    let elapsed = |policy, now| sidecars.quiet("shop", policy, at(now)).as_secs();
    assert_eq!((elapsed("payments", 29), elapsed("payments", 35)), (0, 5));
    assert_eq!(elapsed("orders", 35), 25, "the last report did not list it");
    assert!(sidecars.by_uid.is_empty());
}

#[test]
fn a_pod_that_ends_unasked_or_after_a_missed_answer_may_hold_leases_of_all_its_policies() {
    for poll_results in [vec![], vec![report(), None]] {
        let pod = pod("a", "payments,orders");
        let mut sidecars = Sidecars::new([&pod].into_iter(), at(0));
        for result in poll_results {
            sidecars.get_mut(&pod).unwrap().note(result, false, at(1));
        }

        sidecars.note(&pod, true, at(100));
        assert_eq!(sidecars.quiet("shop", "orders", at(116)).as_secs(), 1);
    }
}

#[test]
fn ends_older_than_the_longest_ttl_are_dropped() {
    let mut sidecars = Sidecars::new([].into_iter(), at(0));
    for n in 0..100 {
        let pod = pod(&format!("pod-{n}"), &format!("policy-{n}"));
        sidecars.note(&pod, true, at(n * 600));
    }

    assert_eq!(sidecars.ended.len(), 7);
}
