//! Compares the CRD and the parser of policies with the samples.

use serde_json::{Value, json};

use super::read_samples;

const CURRENT_CRD: &str = include_str!("../../../crds/lockpolicies.pawl.dev.yaml");

fn spec_schema(crd: &str) -> Value {
    let crd: Value = serde_saphyr::from_str(crd).unwrap();
    crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"].clone()
}

/// Lists the differences by which one of two versions would refuse or misread a policy of the other,
/// although it uses nothing new.
fn breaking_changes(released: &Value, current: &Value, path: &str) -> Vec<String> {
    let mut changes = Vec::new();
    for keyword in ["type", "default", "required"] {
        if released[keyword] != current[keyword] {
            changes.push(format!("{path} has another `{keyword}`"));
        }
    }

    for value in released["enum"].as_array().into_iter().flatten() {
        if current["enum"]
            .as_array()
            .is_some_and(|values| !values.contains(value))
        {
            changes.push(format!("{path} lacks the value {value}"));
        }
    }

    // The API server would write such a default into every policy.
    for (name, field) in current["properties"].as_object().into_iter().flatten() {
        if released["properties"][name].is_null() && field.get("default").is_some() {
            changes.push(format!("{path}.{name} is new and has a default"));
        }
    }

    for (name, field) in released["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        match current["properties"].get(name) {
            Some(current) => changes.extend(breaking_changes(field, current, &path)),
            None => changes.push(format!("{path} was removed")),
        }
    }
    if let Some(items) = released.get("items") {
        changes.extend(breaking_changes(items, &current["items"], path));
    }
    changes
}

#[test]
fn the_definition_has_only_gained_optional_fields_without_a_default() {
    for released in read_samples("crd.yaml") {
        let changes = breaking_changes(&spec_schema(&released), &spec_schema(CURRENT_CRD), "spec");
        assert!(
            changes.is_empty(),
            "see docs/development/changing-a-format.md: {changes:#?}"
        );
    }
}

#[test]
fn the_comparison_finds_a_new_default_and_a_removed_field() {
    let released = spec_schema(CURRENT_CRD);
    let mut later = released.clone();
    let lease = &mut later["properties"]["lease"]["properties"];
    lease["harmless"] = json!({"type": "integer"});
    lease["defaulted"] = json!({"type": "integer", "default": 1});
    lease.as_object_mut().unwrap().remove("ttl");

    assert_eq!(
        breaking_changes(&released, &later, "spec"),
        [
            "spec.lease.defaulted is new and has a default",
            "spec.lease.ttl was removed"
        ]
    );
}

#[test]
fn a_released_policy_is_accepted_and_a_later_field_is_not_ignored() {
    for sample in read_samples("policy.yaml") {
        let policy = pawl_crds::parse(&sample).unwrap();
        let rewritten = serde_json::to_string(&policy).unwrap();
        assert_eq!(pawl_crds::parse(&rewritten).unwrap(), policy);
    }

    for sample in read_samples("refused-policy.yaml") {
        let error = pawl_crds::parse(&sample).unwrap_err().to_string();
        assert!(error.contains("spec.lease.addition"), "{error}");
    }
}
