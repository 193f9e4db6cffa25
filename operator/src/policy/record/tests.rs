use serde_json::{Value, json};

use super::*;

fn observed(uid: &str, spec: &Value) -> ObservedPolicy {
    serde_json::from_value(json!({
        "metadata": {"name": "payments", "namespace": "shop", "uid": uid, "generation": 1},
        "spec": spec,
    }))
    .unwrap()
}

fn of(uid: &str, spec: &Value, previous: Option<&Record>) -> Option<Record> {
    let observed = observed(uid, spec);
    let policy = pawl_crds::validate(&observed.document()).unwrap();
    Record::of(&observed, &policy, previous)
}

fn etcd(max_ttl: &str) -> Value {
    json!({
        "purpose": "Correctness", "backend": {"etcd": {"endpoints": ["http://a:2379"]}},
        "lease": {"ttl": "2s", "maxTtl": max_ttl}, "keys": {"prefix": "x"},
    })
}

#[test]
fn a_record_round_trips() {
    let record = of("u-1", &etcd("90s"), None).unwrap();
    let map = record.config_map("shop", "payments");

    assert_eq!(
        map.metadata.name.as_deref(),
        Some("pawl-policy-payments.place")
    );
    assert_eq!(
        map.metadata.owner_references, None,
        "it outlives the policy"
    );
    assert_eq!(policy_of(&map), Some("payments"));
    assert_eq!(render::policy_of(&map), None);
    assert_eq!(Record::read(&map), Some(record.clone()));

    // A newer operator may write a location in a format that this one cannot read.
    let mut newer = map;
    let data = newer.data.as_mut().unwrap();
    data.insert("place".to_owned(), json!({"quorum": 3}).to_string());

    let expected = Record {
        place: None,
        ..record
    };
    assert_eq!(Record::read(&newer), Some(expected));
}

#[test]
fn the_longest_ttl_is_kept_until_the_policy_is_recreated() {
    let first = of("u-1", &etcd("90s"), None).unwrap();

    let edited = of("u-1", &etcd("5s"), Some(&first)).unwrap();
    assert_eq!(edited.max_ttl, ApiDuration::from_secs(90));

    let recreated = of("u-2", &etcd("5s"), Some(&first)).unwrap();
    assert_eq!(recreated.max_ttl, ApiDuration::from_secs(5));
}

#[test]
fn a_policy_for_efficiency_has_no_record_beside_its_config_map() {
    let spec = json!({"backend": {"redis": {"url": "redis://a:6379"}}});
    assert_eq!(of("u-1", &spec, None), None);

    let map = render::config_map(&observed("u-1", &spec));
    let record = Record::of_rendered(&map).unwrap();
    assert_eq!(record.uid, "u-1");
    assert_eq!(record.place.unwrap().purpose, Purpose::Efficiency);
}
