use serde_json::{Value, json};

use super::*;

fn observed_policy(uid: &str, spec: &Value) -> ObservedPolicy {
    serde_json::from_value(json!({
        "metadata": {"name": "payments", "namespace": "shop", "uid": uid, "generation": 1},
        "spec": spec,
    }))
    .unwrap()
}

fn record_for(
    uid: &str,
    spec: &Value,
    previous: Option<&LocationRecord>,
) -> Option<LocationRecord> {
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
    let record = record_for("u-1", &etcd_spec("90s"), None).unwrap();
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
    let mut later = record_for("u-1", &etcd_spec("90s"), None).unwrap();
    later.additions.insert("later".to_owned(), 1.into());

    let edited = record_for("u-1", &etcd_spec("2m"), Some(&later)).unwrap();

    assert_eq!(edited.additions, later.additions);
}

#[test]
fn the_longest_ttl_is_kept_until_the_policy_is_recreated() {
    let first = record_for("u-1", &etcd_spec("90s"), None).unwrap();

    let edited = record_for("u-1", &etcd_spec("5s"), Some(&first)).unwrap();
    assert_eq!(edited.max_ttl, ApiDuration::from_secs(90));

    let recreated = record_for("u-2", &etcd_spec("5s"), Some(&first)).unwrap();
    assert_eq!(recreated.max_ttl, ApiDuration::from_secs(5));
}

#[test]
fn an_efficiency_policy_has_only_a_record_derived_from_its_config_map() {
    let spec = json!({"backend": {"redis": {"url": "redis://a:6379"}}});
    assert_eq!(record_for("u-1", &spec, None), None);

    let map = render::config_map(&observed_policy("u-1", &spec));
    let record = LocationRecord::from_rendered(&map).unwrap();
    assert_eq!(record.uid, "u-1");
    assert_eq!(record.location.purpose, Purpose::Efficiency);
}
