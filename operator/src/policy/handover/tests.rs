use serde_json::{Value, json};

use super::*;

fn etcd_location(purpose: &str, server: &str) -> StorageLocation {
    let location: Value = json!({
        "purpose": purpose, "prefix": "", "backend": {"etcd": {"endpoints": [format!("http://{server}:2379")]}},
    });
    serde_json::from_value(location).unwrap()
}

fn earlier_record(purpose: &str, server: &str) -> LocationRecord {
    LocationRecord::new(
        "old",
        etcd_location(purpose, server),
        ApiDuration::from_secs(60),
    )
}

fn holders(using: &[&str], unresponsive: &[&str], secs_since_last_exit: u64) -> PossibleHolders {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    PossibleHolders {
        using_policy: owned(using),
        unresponsive: owned(unresponsive),
        since_last_exit: Duration::from_secs(secs_since_last_exit),
    }
}

fn wait_decision(pods: &[&str], remaining_secs: u64) -> HandoverDecision {
    HandoverDecision::Wait(HandoverWait {
        pods: pods.iter().map(|name| (*name).to_owned()).collect(),
        remaining: Duration::from_secs(remaining_secs),
        max_ttl: ApiDuration::from_secs(60),
    })
}

#[test]
fn a_policy_recreated_on_another_server_waits_for_all_old_leases() {
    let busy = holders(&["b"], &["a"], 10);
    for (old, new) in [
        ("Correctness", "Correctness"),
        ("Correctness", "Efficiency"),
        ("Efficiency", "Correctness"),
    ] {
        let earlier = earlier_record(old, "one");
        let decide = |holders: &PossibleHolders| {
            decide("new", &etcd_location(new, "two"), Some(&earlier), holders)
        };

        assert_eq!(
            decide(&busy),
            wait_decision(&["a", "b"], 50),
            "{old} to {new}"
        );
        assert_eq!(decide(&holders(&[], &["a"], 90)), wait_decision(&["a"], 0));
        assert_eq!(decide(&holders(&[], &[], 59)), wait_decision(&[], 1));
        assert_eq!(decide(&holders(&[], &[], 60)), HandoverDecision::Allowed);
    }
}

#[test]
fn unmoved_policies_and_efficiency_policies_do_not_wait() {
    let busy = holders(&["b"], &["a"], 0);

    let correctness = earlier_record("Correctness", "one");
    let same = decide(
        "new",
        &etcd_location("Correctness", "one"),
        Some(&correctness),
        &busy,
    );
    assert_eq!(same, HandoverDecision::Allowed, "recreated without changes");

    let efficiency = earlier_record("Efficiency", "one");
    let moved = decide(
        "new",
        &etcd_location("Efficiency", "two"),
        Some(&efficiency),
        &busy,
    );
    assert_eq!(moved, HandoverDecision::Allowed);

    let first = decide(
        "new",
        &etcd_location("Correctness", "one"),
        None,
        &holders(&[], &["a"], 0),
    );
    assert_eq!(
        first,
        HandoverDecision::Allowed,
        "the first policy with this name"
    );
}

/// The API server rejects this edit itself, unless an older version of the CRD is installed.
#[test]
fn an_edit_that_moves_the_keys_is_never_delivered() {
    let record = earlier_record("Correctness", "one");
    let edited = decide(
        "old",
        &etcd_location("Correctness", "two"),
        Some(&record),
        &PossibleHolders::default(),
    );

    let HandoverDecision::Forbidden(reason) = edited else {
        panic!("{edited:?}");
    };
    assert!(
        reason.starts_with("spec.backend: must keep the same"),
        "{reason}"
    );
}

#[test]
fn sidecar_reports_decide_when_there_is_no_record() {
    let location = etcd_location("Correctness", "one");
    let decision = decide("new", &location, None, &holders(&["b"], &["a"], 0));
    assert!(matches!(decision, HandoverDecision::Wait(wait) if wait.pods == ["b"]));
}
