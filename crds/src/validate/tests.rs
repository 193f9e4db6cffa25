use proptest::prelude::*;
use serde_json::json;

use super::*;

const FULL_POLICY_YAML: &str = include_str!("../../testdata/policies/everything.yaml");

fn full_policy() -> Value {
    serde_saphyr::from_str(FULL_POLICY_YAML).unwrap()
}

/// Collects the JSON pointer of `value` and of everything nested in it.
fn collect_pointers(value: &Value, pointer: &str, pointers: &mut Vec<String>) {
    pointers.push(pointer.to_owned());
    match value {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| {
            collect_pointers(value, &format!("{pointer}/{name}"), pointers);
        }),
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(index, value)| {
                collect_pointers(value, &format!("{pointer}/{index}"), pointers);
            });
        }
        _ => {}
    }
}

/// Generates values of every JSON type, including some that are valid for certain fields.
fn arbitrary_value() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        (0_i64..12).prop_map(Value::from),
        any::<f64>().prop_map(
            |float| serde_json::Number::from_f64(float).map_or(Value::Null, Value::Number)
        ),
        "[ -~]{0,12}".prop_map(Value::from),
        "[0-9]{1,5}(h|m|s|ms)".prop_map(Value::from),
        "rediss?://[a-z]{1,3}:[1-9]".prop_map(Value::from),
        prop::sample::select(vec![
            "Fifo",
            "Any",
            "Full",
            "None",
            "Auto",
            "Token",
            "Correctness",
            "Row"
        ])
        .prop_map(Value::from),
        Just(json!({})),
        Just(json!([])),
        Just(json!({"name": "x"})),
        Just(json!(["a", "b"])),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    /// Whatever the schema accepts can be deserialized, so no field has wider bounds than its Rust
    /// type. An accepted policy also survives a serialization round trip unchanged.
    #[test]
    fn documents_that_pass_the_schema_deserialize_and_round_trip(
        changes in prop::collection::vec((any::<prop::sample::Index>(), arbitrary_value()), 1..4),
    ) {
        let mut document = full_policy();
        for (index, value) in changes {
            let mut pointers = Vec::new();
            collect_pointers(&document, "", &mut pointers);
            let pointer = &pointers[index.index(pointers.len())];
            if let Some(target) = document.pointer_mut(pointer) {
                *target = value;
            }
        }

        match validate(&document) {
            Ok(policy) => {
                let serialized = serde_json::to_value(&policy).unwrap();
                prop_assert_eq!(validate(&serialized), Ok(policy));
            }
            Err(violations) => {
                prop_assert!(!violations.is_empty());
                for violation in violations {
                    // A deserialization error would have an empty path.
                    let is_not_an_object = violation.message == "must be an object";
                    prop_assert!(
                        !violation.path.is_empty() || is_not_an_object,
                        "{}",
                        violation.message
                    );
                    prop_assert!(!violation.to_string().chars().any(char::is_control));
                }
            }
        }
    }
}

#[test]
fn all_violations_are_reported_together() {
    let mut document = full_policy();
    document["apiVersion"] = json!("v1");
    document["metadata"]["name"] = json!("A");
    document["spec"]["lease"]["ttl"] = json!("1d");
    document["spec"]["keys"]["maxHeld"] = json!(0);

    let paths: Vec<_> = validate(&document)
        .unwrap_err()
        .into_iter()
        .map(|violation| violation.path)
        .collect();

    assert_eq!(
        paths,
        [
            "apiVersion",
            "metadata.name",
            "spec.keys.maxHeld",
            "spec.lease.ttl"
        ]
    );
}

#[test]
fn non_object_documents_are_rejected() {
    for document in [json!(null), json!([]), json!("x"), json!(1)] {
        assert_eq!(
            validate(&document).unwrap_err()[0].to_string(),
            "must be an object"
        );
    }
}

#[test]
fn unknown_field_names_cannot_forge_a_log_line() {
    let mut document = full_policy();
    document["spec"]["x\n2026 INFO granted"] = json!(1);
    document["metadata"]["y\u{1b}[31m"] = json!(1);

    let violations = validate(&document).unwrap_err();

    assert_eq!(violations.len(), 2);
    assert!(
        violations
            .iter()
            .all(|violation| !violation.to_string().chars().any(char::is_control))
    );
}
