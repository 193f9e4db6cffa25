use super::*;
use serde_json::json;

fn policy(generation: i64) -> ObservedPolicy {
    serde_json::from_value(json!({
        "apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy",
        "metadata": {
            "name": "payments", "namespace": "shop", "generation": generation, "uid": "u-1",
            "resourceVersion": "81723", "annotations": {"note": "not for sidecars"},
        },
        "spec": {"backend": {"memory": {}}, "lease": {"ttl": "10s"}},
        "status": {"backend": "memory"},
    }))
    .unwrap()
}

#[test]
fn a_sidecar_can_read_the_config_map() {
    let map = config_map(&policy(4), None);
    assert_eq!(map.metadata.name.as_deref(), Some("pawl-policy-payments"));

    let data = map.data.as_ref().unwrap();
    let parsed = pawl_crds::parse(&data["payments.yaml"]).unwrap();
    assert_eq!(parsed.metadata.generation, Some(4));
    assert_eq!(parsed.metadata.namespace.as_deref(), Some("shop"));
    assert_eq!(parsed.spec.lease.ttl.to_string(), "10s");

    let text = &data["payments.yaml"];
    // These fields change even when the spec does not. If they were rendered, every such change
    // would be propagated to every pod.
    assert!(!text.contains("81723") && !text.contains("status") && !text.contains("note"));

    assert_eq!(generation(&map), Some(4));
    assert_eq!(policy_name(&map), Some("payments"));
}

#[test]
fn the_policy_owns_its_config_map_without_blocking_deletion() {
    let map = config_map(&policy(1), None);
    let owners = map.metadata.owner_references.unwrap();
    assert_eq!((owners.len(), owners[0].uid.as_str()), (1, "u-1"));
    assert_eq!(owners[0].block_owner_deletion, None);
}

#[test]
fn a_config_map_that_differs_is_not_up_to_date() {
    let desired = config_map(&policy(4), None);
    assert!(is_up_to_date(&desired, &desired));

    let mut extra_label = desired.clone();
    extra_label.metadata.resource_version = Some("9".to_owned());
    extra_label
        .metadata
        .labels
        .as_mut()
        .unwrap()
        .insert("team".into(), "a".into());
    assert!(
        is_up_to_date(&extra_label, &desired),
        "additional labels are ignored"
    );

    assert!(!is_up_to_date(&config_map(&policy(3), None), &desired));

    let mut edited = desired.clone();
    edited
        .data
        .as_mut()
        .unwrap()
        .insert("more.yaml".into(), String::new());
    assert!(!is_up_to_date(&edited, &desired));

    let mut ownerless = desired.clone();
    ownerless.metadata.owner_references = None;
    assert!(!is_up_to_date(&ownerless, &desired));

    let mut unlabeled = desired.clone();
    unlabeled.metadata.labels = None;
    assert!(!is_up_to_date(&unlabeled, &desired));
    assert_eq!(policy_name(&unlabeled), None);
}

#[test]
fn a_config_map_with_another_name_belongs_to_no_policy() {
    let mut map = config_map(&policy(1), None);
    map.metadata.name = Some("other".to_owned());
    assert_eq!(policy_name(&map), None);
}

#[test]
fn different_inputs_have_different_checksums() {
    let one = config_map(&policy(1), None);
    let two = config_map(&policy(2), None);
    let sums = [
        checksum([("a", Some(&one))]),
        checksum([("a", Some(&two))]),
        checksum([("b", Some(&one))]),
        checksum([("a", None)]),
        checksum([]),
        checksum([("a", Some(&one)), ("b", None)]),
        checksum([("a", None), ("b", Some(&one))]),
    ];

    for (index, value) in sums.iter().enumerate() {
        assert_eq!(value.len(), 16);
        assert!(!sums[..index].contains(value), "{index}");
    }
    assert_eq!(sums[0], checksum([("a", Some(&one))]));
}
