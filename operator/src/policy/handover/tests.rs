use serde_json::{Value, json};

use super::*;

fn place(purpose: &str, server: &str) -> StorageLocation {
    let location: Value = json!({
        "purpose": purpose, "prefix": "", "backend": {"etcd": {"endpoints": [format!("http://{server}:2379")]}},
    });
    serde_json::from_value(location).unwrap()
}

fn earlier(purpose: &str, server: &str) -> Record {
    Record {
        uid: "old".to_owned(),
        place: Some(place(purpose, server)),
        max_ttl: ApiDuration::from_secs(60),
    }
}

fn holders(using: &[&str], unresponsive: &[&str], quiet_secs: u64) -> Holders {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    Holders {
        using: owned(using),
        unresponsive: owned(unresponsive),
        quiet: Duration::from_secs(quiet_secs),
    }
}

fn waits(pods: &[&str], remaining_secs: u64) -> Handover {
    Handover::Wait(Wait {
        pods: pods.iter().map(|name| (*name).to_owned()).collect(),
        left: Duration::from_secs(remaining_secs),
        max_ttl: ApiDuration::from_secs(60),
    })
}

#[test]
fn a_policy_recreated_at_another_server_waits_for_all_old_leases() {
    let busy = holders(&["b"], &["a"], 10);
    for (old, new) in [
        ("Correctness", "Correctness"),
        ("Correctness", "Efficiency"),
        ("Efficiency", "Correctness"),
    ] {
        let earlier = earlier(old, "one");
        let decide = |holders: &Holders| decide("new", &place(new, "two"), Some(&earlier), holders);

        assert_eq!(decide(&busy), waits(&["a", "b"], 50), "{old} to {new}");
        assert_eq!(decide(&holders(&[], &["a"], 90)), waits(&["a"], 0));
        assert_eq!(decide(&holders(&[], &[], 59)), waits(&[], 1));
        assert_eq!(decide(&holders(&[], &[], 60)), Handover::Allowed);
    }
}

#[test]
fn policies_that_stay_or_are_for_efficiency_do_not_wait() {
    let busy = holders(&["b"], &["a"], 0);

    let correctness = earlier("Correctness", "one");
    let same = decide(
        "new",
        &place("Correctness", "one"),
        Some(&correctness),
        &busy,
    );
    assert_eq!(same, Handover::Allowed, "recreated without changes");

    let efficiency = earlier("Efficiency", "one");
    let moved = decide("new", &place("Efficiency", "two"), Some(&efficiency), &busy);
    assert_eq!(moved, Handover::Allowed);

    let first = decide(
        "new",
        &place("Correctness", "one"),
        None,
        &holders(&[], &["a"], 0),
    );
    assert_eq!(first, Handover::Allowed, "the first policy with this name");
}

/// The API server rejects this edit itself, unless an older version of the CRD is installed.
#[test]
fn an_edit_that_moves_the_keys_is_never_delivered() {
    let record = earlier("Correctness", "one");
    let edited = decide(
        "old",
        &place("Correctness", "two"),
        Some(&record),
        &Holders::default(),
    );

    let Handover::Forbidden(reason) = edited else {
        panic!("{edited:?}");
    };
    assert!(reason.starts_with("spec.backend: must stay"), "{reason}");
}

#[test]
fn an_unreadable_record_counts_as_another_server() {
    let record = Record {
        place: None,
        ..earlier("Correctness", "one")
    };
    let location = place("Correctness", "one");
    let busy = holders(&["b"], &[], 60);

    assert_eq!(
        decide("new", &location, Some(&record), &busy),
        waits(&["b"], 0)
    );
    assert_eq!(
        decide("old", &location, Some(&record), &busy),
        Handover::Allowed
    );
}

#[test]
fn without_a_record_the_reports_of_sidecars_decide() {
    let location = place("Correctness", "one");
    let decision = decide("new", &location, None, &holders(&["b"], &["a"], 0));
    assert!(matches!(decision, Handover::Wait(wait) if wait.pods == ["b"]));
}
