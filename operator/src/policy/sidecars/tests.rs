use serde_json::json;

use super::*;
use crate::policy::report;

/// A running pod whose containers run for 15 s after its deletion.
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

/// A report that lists the policy `payments`.
fn report() -> Option<Report> {
    let row = json!({"name": "payments", "namespace": "shop", "state": "Serving"});
    let answer = json!({"identity": "a", "policies": [row]}).to_string();
    report::parse(answer.as_bytes(), "shop", "a").ok()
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
    assert!(sidecar.note(None, false, at(2)), "a second one in a row");
    assert!(sidecar.report_on("payments").is_none());
    assert!(!sidecar.note(None, false, at(3)));
    assert_eq!(sidecar.out_of_sync_since, Some(at(1)));
}

/// Its policies get their status all the same.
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
    let (a, mut b) = (pod("a", "payments,orders"), pod("b", "payments"));
    let mut sidecars = Sidecars::new([&a, &b].into_iter(), at(10));
    assert_eq!(sidecars.quiet("shop", "payments", at(15)).as_secs(), 5);
    for pod in [&a, &b] {
        sidecars.get_mut(pod).unwrap().note(report(), true, at(15));
    }
    // The containers of the first pod run until 30 s, although those of the second one end meanwhile.
    sidecars.note(&a, true, at(15));
    b.status.as_mut().unwrap().phase = Some("Failed".to_owned());
    sidecars.note(&b, false, at(18));
    let quiet = |policy, now| sidecars.quiet("shop", policy, at(now)).as_secs();
    assert_eq!((quiet("payments", 29), quiet("payments", 35)), (0, 5));
    assert_eq!(quiet("orders", 35), 25, "the last report did not list it");
    assert!(sidecars.by_uid.is_empty());
}

#[test]
fn a_pod_that_ends_unasked_or_after_a_missed_answer_may_hold_leases_of_all_its_policies() {
    for answers in [vec![], vec![report(), None]] {
        let pod = pod("a", "payments,orders");
        let mut sidecars = Sidecars::new([&pod].into_iter(), at(0));
        for answer in answers {
            sidecars.get_mut(&pod).unwrap().note(answer, false, at(1));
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
