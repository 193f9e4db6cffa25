use serde_json::{Value, json};

use super::*;

fn observed_policy(uid: &str, spec: &Value) -> ObservedPolicy {
    serde_json::from_value(json!({
        "metadata": {"name": "payments", "namespace": "shop", "uid": uid, "generation": 1},
        "spec": spec,
    }))
    .unwrap()
}

fn record_for(uid: &str, spec: &Value, previous: Option<&LocationRecord>) -> LocationRecord {
    let observed = observed_policy(uid, spec);
    let policy = pawl_crds::validate(&observed.document()).unwrap();
    LocationRecord::for_policy(&observed, &policy, previous)
}

fn etcd_spec(max_ttl: &str) -> Value {
    json!({
        "purpose": "Correctness", "backend": {"etcd": {"endpoints": ["http://a:2379"]}},
        "lease": {"ttl": "2s", "maxTtl": max_ttl}, "keys": {"prefix": "x"},
    })
}

#[test]
fn a_record_round_trips() {
    let record = record_for("u-1", &etcd_spec("90s"), None);
    let map = record.to_config_map("shop", "payments");

    assert_eq!(
        map.metadata.name.as_deref(),
        Some("pawl-policy-payments.location")
    );
    assert_eq!(
        map.metadata.owner_references, None,
        "it outlives the policy"
    );
    assert_eq!(policy_name(&map), Some("payments"));
    assert_eq!(render::policy_name(&map), None);
    assert_eq!(LocationRecord::from_config_map(&map).unwrap(), Some(record));
}

#[test]
fn an_edit_of_the_policy_keeps_the_additions_of_a_later_version() {
    let mut later = record_for("u-1", &etcd_spec("90s"), None);
    later.additions.insert("later".to_owned(), 1.into());

    let edited = record_for("u-1", &etcd_spec("2m"), Some(&later));

    assert_eq!(edited.additions, later.additions);
}

#[test]
fn the_longest_ttl_is_kept_until_the_policy_moves() {
    let first = record_for("u-1", &etcd_spec("90s"), None);
    let mut spec = etcd_spec("5s");

    for uid in ["u-1", "u-2"] {
        let lowered = record_for(uid, &spec, Some(&first));
        assert_eq!(lowered.max_ttl, ApiDuration::from_secs(90));
    }

    spec["keys"]["prefix"] = "y".into();
    let moved = record_for("u-1", &spec, Some(&first));
    assert_eq!(moved.max_ttl, ApiDuration::from_secs(5));
}

#[test]
fn the_mounted_policy_decides_the_location_unless_it_is_withdrawn() {
    let spec = json!({"backend": {"redis": {"url": "redis://a:6379"}}});
    let policy = observed_policy("u-1", &spec);
    let stored = record_for("u-1", &etcd_spec("90s"), None);
    let last = |map| LocationRecord::last_delivered(Some(stored.clone()), Some(&map)).unwrap();

    let mounted = last(render::config_map(&policy, None));
    assert_eq!(mounted.location, record_for("u-1", &spec, None).location);
    assert_eq!(mounted.max_ttl, stored.max_ttl);
    assert_eq!(mounted.location_id, None, "the stored one may be stale");
    assert_eq!(last(render::withdrawal(&policy)), stored);
}
