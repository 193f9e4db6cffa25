use serde_json::{Value, json};

use super::*;

fn etcd_location(purpose: &str, server: &str) -> StorageLocation {
    let location: Value = json!({
        "purpose": purpose, "prefix": "", "backend": {"etcd": {"endpoints": [format!("http://{server}:2379")]}},
    });
    serde_json::from_value(location).unwrap()
}

fn at_secs(seconds: u64) -> Instant {
    Instant::from_nanos(seconds * 1_000_000_000)
}

/// Returns holders whose last exit is at 100 s.
fn holders(unconfirmed: &[&str], using_other_version: &[&str]) -> PossibleHolders {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    PossibleHolders {
        unconfirmed: owned(unconfirmed),
        using_other_version: owned(using_other_version),
        last_exit: at_secs(100),
        unwatched: Some(UnwatchedHolders {
            pods: Vec::new(),
            last_exit: at_secs(50),
        }),
    }
}

fn earlier_record() -> LocationRecord {
    let location = etcd_location("Efficiency", "one");
    LocationRecord::new("old", location, ApiDuration::from_secs(60))
}

#[test]
fn a_move_waits_for_the_withdrawal_all_pods_and_the_last_expiry() {
    let wait = |is_withdrawn, pods: &[&str], now| {
        let location = etcd_location("Efficiency", "two");
        let (earlier, holders) = (earlier_record(), holders(pods, &[]));
        let wait = required_wait(
            &location,
            Some(&earlier),
            is_withdrawn,
            holders,
            at_secs(now),
        );
        wait.map(|wait| (wait.pods.join(","), wait.remaining.as_secs()))
    };

    assert_eq!(wait(true, &["a", "b"], 110), Some(("a,b".to_owned(), 50)));
    assert_eq!(wait(true, &["a"], 200), Some(("a".to_owned(), 0)));
    assert_eq!(wait(true, &[], 90), Some((String::new(), 70)));
    assert_eq!(wait(true, &[], 159), Some((String::new(), 1)));
    assert_eq!(wait(false, &[], 160), Some((String::new(), 0)));
    assert_eq!(wait(true, &[], 160), None);
}

#[test]
fn a_policy_that_stays_at_its_location_does_not_wait() {
    let location = etcd_location("Correctness", "one");
    let (earlier, busy) = (earlier_record(), holders(&["a"], &["a"]));

    let wait = required_wait(&location, Some(&earlier), false, busy, at_secs(100));
    assert_eq!(wait, None);
}

#[test]
fn sidecar_reports_decide_when_there_is_no_record() {
    let location = etcd_location("Efficiency", "one");
    let pods = |holders| Some(required_wait(&location, None, false, holders, at_secs(100))?.pods);

    assert_eq!(pods(holders(&["a"], &[])), None);
    assert_eq!(pods(holders(&["a", "b"], &["b"])).unwrap(), ["b"]);
}
