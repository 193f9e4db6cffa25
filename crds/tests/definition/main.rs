//! Tests that the generated files match the types, and that every field of the CRD is documented
//! and bounded.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers")]

mod backends;
mod reference;

use std::path::Path;

use kube::CustomResourceExt;
use pawl_crds::LockPolicy;
use serde_json::Value;

/// Asserts that the content of the golden file at `path`, relative to this crate, equals
/// `generated`.
fn assert_golden(path: &str, generated: &str) {
    expect_test::expect_file![Path::new(env!("CARGO_MANIFEST_DIR")).join(path)]
        .assert_eq(generated);
}

fn generate_crd() -> Value {
    let mut definition = serde_json::to_value(LockPolicy::crd()).unwrap();
    normalize(&mut definition);
    definition
}

/// Converts the typed CRD to the form that the API server stores. Two tools that apply the file
/// server-side conflict over any difference.
///
/// The server drops `nullable: false`, and has `10` where the typed CRD has `10.0`.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, field| name != "nullable" || field.as_bool() != Some(false));
            fields.values_mut().for_each(normalize);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        Value::Number(number) => {
            if let Some(float) = number.as_f64().filter(|float| float.fract() == 0.0) {
                *value = format!("{float:.0}").parse::<i64>().unwrap().into();
            }
        }
        _ => {}
    }
}

fn root_schema(definition: &Value) -> &Value {
    &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
}

#[test]
fn golden_the_definition_matches_the_types() {
    let yaml = pawl_crds::to_yaml(&generate_crd());
    assert_golden(
        "lockpolicies.pawl.dev.yaml",
        &format!(
            "# Generated from the types in crds/src; the test `definition` checks it, and `make bless` regenerates it.\n{yaml}"
        ),
    );
}

#[test]
fn golden_the_reference_matches_the_types() {
    assert_golden(
        "../docs/policy.md",
        &reference::render_page(root_schema(&generate_crd())),
    );
}

#[test]
fn golden_the_tables_of_backends_match_their_profiles() {
    for (path, table) in [
        ("docs/backends.md", backends::comparison_table()),
        ("docs/guarantees.md", backends::exceptions_table()),
    ] {
        assert_golden(
            &format!("../{path}"),
            &backends::page_with_table(path, &table),
        );
    }
}

#[test]
fn printer_columns_names_and_scope_are_stable() {
    let definition = generate_crd();
    let columns = definition["spec"]["versions"][0]["additionalPrinterColumns"]
        .as_array()
        .unwrap();
    let names: Vec<_> = columns
        .iter()
        .map(|column| column["name"].as_str().unwrap().to_uppercase())
        .collect();

    assert_eq!(
        names,
        [
            "READY", "BACKEND", "ORDER", "TTL", "PODS", "AGE", "REASON", "MESSAGE"
        ]
    );

    assert_eq!(
        definition["spec"]["names"]["shortNames"],
        serde_json::json!(["lp"])
    );
    assert_eq!(definition["spec"]["scope"], "Namespaced");
    assert_eq!(
        definition["spec"]["versions"][0]["subresources"],
        serde_json::json!({"status": {}})
    );
}

/// Without bounds, the API server cannot estimate the cost of the CEL rules, and objects in etcd
/// could grow without limit.
#[test]
fn every_field_is_described_and_bounded() {
    let mut errors = Vec::new();
    let mut field_count = 0;
    check_field(
        root_schema(&generate_crd()),
        "",
        &mut field_count,
        &mut errors,
    );

    assert!(field_count > 100, "only {field_count} fields found");
    assert_eq!(errors, Vec::<String>::new());
}

/// Recursively checks that `schema` has bounds, and that each of its fields has a description.
fn check_field(schema: &Value, path: &str, field_count: &mut usize, errors: &mut Vec<String>) {
    let mut require = |keyword: &str| {
        if schema.get(keyword).is_none() {
            errors.push(format!("{path} has no {keyword}"));
        }
    };

    match schema["type"].as_str() {
        Some("string") if schema["enum"].is_array() || schema["format"] == "date-time" => {}
        Some("string") => require("maxLength"),
        Some("array") => {
            require("maxItems");
            require("x-kubernetes-list-type");
            check_field(&schema["items"], &format!("{path}[]"), field_count, errors);
        }
        Some("integer") => {
            require("minimum");
            // The API server assigns generations, which have no upper bound.
            if !path.ends_with("observedGeneration") {
                require("maximum");
            }
        }
        Some("object") => {}
        other => {
            assert_eq!(
                (other, &schema["x-kubernetes-int-or-string"]),
                (None, &Value::Bool(true)),
                "{path}"
            );
            require("maxLength");
        }
    }

    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        *field_count += 1;
        let description = field["description"].as_str().unwrap_or_default();
        if description.len() < 15
            || !description.ends_with('.')
            || description.contains('\n')
            || description.contains('`')
        {
            errors.push(format!("{path} has no valid description: {description:?}"));
        }
        check_field(field, &path, field_count, errors);
    }
}

/// A missing or wrong default in the description would mislead readers of `kubectl explain`.
#[test]
fn every_default_is_in_the_description() {
    let mut errors = Vec::new();
    let definition = generate_crd();
    check_defaults(
        &root_schema(&definition)["properties"]["spec"],
        "spec",
        &mut errors,
    );

    assert_eq!(errors, Vec::<String>::new());
}

/// Recursively checks that each field's description states its default, and claims none if the
/// field has none.
fn check_defaults(schema: &Value, path: &str, errors: &mut Vec<String>) {
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        let description = field["description"].as_str().unwrap_or_default();
        let expected = match &field["default"] {
            Value::Null | Value::Object(_) => String::new(),
            Value::String(default) if default.is_empty() => "Default empty".to_owned(),
            Value::String(default) => format!("Default {default}"),
            Value::Array(_) => "Default: ".to_owned(),
            default => format!("Default {default}"),
        };

        if !description.contains(&expected) {
            errors.push(format!("{path} does not mention {expected:?}"));
        }
        if field["default"].is_null() && description.contains("Default ") {
            errors.push(format!("{path} describes a default that it does not have"));
        }

        check_defaults(field, &path, errors);
    }
}
