//! Runs the same test cases through both validators, and checks that they agree: the Rust
//! validator, which the sidecar uses for policy files, and the CEL rules of the generated CRD,
//! which the API server evaluates.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use kube::CustomResourceExt;
use kube_cel::{CompiledSchema, Validator, apply_defaults, compile_schema};
use pawl_crds::{LockPolicy, Violation, validate};
use serde::Deserialize;
use serde_json::{Value, json};

/// A valid policy from `accepted.yaml`. The header of `refused.yaml` describes the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AcceptedCase {
    name: String,
    base: String,
    set: BTreeMap<String, Value>,
}

/// An invalid policy from `refused.yaml`, whose header describes the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RejectedCase {
    name: String,
    base: String,
    set: BTreeMap<String, Value>,
    field: String,
    message: String,
    by: ValidationStage,
}

/// A policy update from `changes.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UpdateCase {
    name: String,
    base: String,
    /// The fields to set on the base policy before the update.
    from: BTreeMap<String, Value>,
    /// The fields that the update sets.
    to: BTreeMap<String, Value>,
    /// A field that moves the keys, or `None` if the update is no move.
    field: Option<String>,
}

/// The stage of validation that rejects a case.
#[derive(Deserialize, PartialEq, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum ValidationStage {
    /// A CEL rule.
    Rule,
    /// The schema's types and bounds.
    Schema,
    /// Strict field validation, which rejects unknown fields.
    Strict,
    /// The checks of the document's name and kind.
    Metadata,
}

fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("testdata")
        .join(name)
}

fn read_yaml<T: for<'de> Deserialize<'de>>(path: &Path) -> T {
    serde_saphyr::from_str(&fs::read_to_string(path).unwrap()).unwrap()
}

/// Loads the base policies from `testdata/policies`, sorted by name.
fn base_policies() -> Vec<(String, Value)> {
    let mut policies: Vec<_> = fs::read_dir(testdata("policies"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .map(|path| {
            (
                path.file_stem().unwrap().to_string_lossy().into_owned(),
                read_yaml(&path),
            )
        })
        .collect();
    policies.sort_by(|(a, _), (b, _)| a.cmp(b));

    assert!(policies.len() >= 11, "the minimal policies are missing");
    policies
}

/// Loads a base policy and sets the given fields, by their dotted paths. A `null` value removes the
/// field.
fn build_document(base: &str, overrides: &BTreeMap<String, Value>) -> Value {
    let mut document: Value = read_yaml(&testdata(&format!("policies/{base}.yaml")));

    for (path, value) in overrides {
        let (parents, name) = path.rsplit_once('.').unwrap_or(("", path));
        let mut current = &mut document;
        for parent in parents.split('.').filter(|parent| !parent.is_empty()) {
            let fields = current
                .as_object_mut()
                .unwrap_or_else(|| panic!("{path} does not exist"));
            current = fields.entry(parent).or_insert_with(|| json!({}));
        }

        let fields = current.as_object_mut().unwrap();
        if value.is_null() {
            fields.remove(name);
        } else {
            fields.insert(name.to_owned(), value.clone());
        }
    }

    document
}

fn crd_schema() -> Value {
    let definition = serde_json::to_value(LockPolicy::crd()).unwrap();
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"].clone()
}

/// The CRD's schema with its compiled CEL rules.
struct CelValidator {
    schema: Value,
    compiled: CompiledSchema,
}

fn compile_cel_validator() -> CelValidator {
    let schema = crd_schema();
    let compiled = compile_schema(&schema);

    assert!(
        !compiled.has_errors(),
        "{:?}",
        compiled.compilation_errors()
    );

    CelValidator { schema, compiled }
}

/// Evaluates the CEL rules as the API server does, after dropping nulls and applying defaults.
/// Returns the path and message of each violation.
fn cel_violations_on_create(
    validator: &CelValidator,
    document: &Value,
) -> BTreeSet<(String, String)> {
    let mut document = document.clone();
    drop_nulls(&mut document);
    let document = with_defaults(&validator.schema, &document);

    let result = Validator::new().validate_compiled(&validator.compiled, &document, None);
    let Err(errors) = result else {
        return BTreeSet::new();
    };

    errors
        .iter()
        .map(|error| normalize_cel_error(&error.field_path, &error.message))
        .collect()
}

/// Converts a CEL error to the path and message that the Rust validator reports. The rule for the
/// policy's name has no path, and names the field in its message instead.
fn normalize_cel_error(path: &str, message: &str) -> (String, String) {
    match message.strip_prefix("metadata.name ") {
        Some(rest) => ("metadata.name".to_owned(), rest.to_owned()),
        None => (path.trim_start_matches('.').to_owned(), message.to_owned()),
    }
}

/// Applies defaults until nothing changes. The API server also applies defaults inside a default
/// that it has just applied, but `apply_defaults` needs another pass for that.
fn with_defaults(schema: &Value, document: &Value) -> Value {
    let next = apply_defaults(schema, document);
    if next == *document {
        next
    } else {
        with_defaults(schema, &next)
    }
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// Returns the path and message of each violation. Paths are cut off at the first list index,
/// because a CEL rule reports the list and not the invalid entry.
fn paths_and_messages(violations: &[Violation]) -> BTreeSet<(String, String)> {
    let without_index = |path: &str| path.split('[').next().unwrap().to_owned();
    violations
        .iter()
        .map(|violation| (without_index(&violation.path), violation.message.clone()))
        .collect()
}

#[test]
fn valid_policies_pass_both_validators() {
    let validator = compile_cel_validator();
    let bases = base_policies()
        .into_iter()
        .map(|(name, document)| (format!("policies/{name}"), document));
    let cases: Vec<AcceptedCase> = read_yaml(&testdata("accepted.yaml"));
    let cases = cases
        .into_iter()
        .map(|case| (case.name, build_document(&case.base, &case.set)));

    for (name, document) in bases.chain(cases) {
        assert_eq!(validate(&document).map(|_| ()), Ok(()), "{name}");
        assert_eq!(
            cel_violations_on_create(&validator, &document),
            BTreeSet::new(),
            "{name}"
        );
    }
}

#[test]
fn invalid_policies_report_their_field_and_both_validators_agree() {
    let validator = compile_cel_validator();
    let cases: Vec<RejectedCase> = read_yaml(&testdata("refused.yaml"));

    for case in cases {
        let document = build_document(&case.base, &case.set);
        let violations = validate(&document).expect_err(&case.name);

        assert!(
            violations
                .iter()
                .any(|violation| violation.path == case.field
                    && violation.message.contains(&case.message)),
            "{}: {violations:?}",
            case.name
        );

        // Strict validation is the stage that reports unknown fields. One case of another stage
        // also has such a field.
        let has_unknown_field = violations
            .iter()
            .any(|violation| violation.message == "is not a known field");
        assert_eq!(
            has_unknown_field,
            case.by == ValidationStage::Strict || case.name == "misspelt labels",
            "{}",
            case.name
        );

        if case.by == ValidationStage::Rule {
            // Only our validator points out an invisible character.
            let mut violations = violations;
            for Violation { message, .. } in &mut violations {
                message.truncate(message.find("; its value").unwrap_or(message.len()));
            }
            assert_eq!(
                paths_and_messages(&violations),
                cel_violations_on_create(&validator, &document),
                "{}",
                case.name
            );
        }
    }
}

/// Returns the policy before and after the update.
fn old_and_new_documents(case: &UpdateCase) -> (Value, Value) {
    let mut overrides = case.from.clone();
    let old = build_document(&case.base, &overrides);
    overrides.extend(case.to.clone());
    (old, build_document(&case.base, &overrides))
}

#[test]
fn an_update_is_a_move_only_if_the_keys_get_another_location() {
    let cases: Vec<UpdateCase> = read_yaml(&testdata("changes.yaml"));

    for case in cases {
        let (old, new) = old_and_new_documents(&case);
        let location = |document| {
            validate(document)
                .expect(&case.name)
                .spec
                .storage_location()
        };
        let is_move = location(&old).is_moved_by(&location(&new));
        assert_eq!(is_move, case.field.is_some(), "{}", case.name);
    }
}

#[test]
fn every_cel_rule_is_violated_by_some_case() {
    let validator = compile_cel_validator();

    let mut rules = BTreeSet::new();
    collect_rules(&validator.schema, "", &mut rules);
    assert!(rules.len() > 50, "only {} rules found", rules.len());

    let cases: Vec<RejectedCase> = read_yaml(&testdata("refused.yaml"));
    for case in cases.iter().filter(|case| case.by == ValidationStage::Rule) {
        for violation in
            cel_violations_on_create(&validator, &build_document(&case.base, &case.set))
        {
            rules.remove(&violation);
        }
    }

    assert_eq!(rules, BTreeSet::new(), "no case violates these rules");
}

/// Collects the path and message of each rule. Every rule must have a message.
fn collect_rules(schema: &Value, path: &str, rules: &mut BTreeSet<(String, String)>) {
    for rule in schema["x-kubernetes-validations"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let field = rule["fieldPath"].as_str().unwrap_or_default();
        let path = format!("{path}{field}");
        let message = rule["message"]
            .as_str()
            .unwrap_or_else(|| panic!("a rule at {path} has no message"));
        assert!(
            rules.insert(normalize_cel_error(&path, message)),
            "two rules at {path} have the same message"
        );
    }

    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        collect_rules(field, &format!("{path}.{name}"), rules);
    }
    if schema["items"].is_object() {
        collect_rules(&schema["items"], &format!("{path}[]"), rules);
    }
}

/// The sidecar reads policy files without an API server, so the Rust types must apply the same
/// defaults as the schema.
#[test]
fn rust_defaults_match_the_schema_defaults() {
    let schema = crd_schema();
    for (name, document) in base_policies() {
        let from_schema = with_defaults(&schema, &document);
        let from_types = serde_json::to_value(validate(&document).unwrap()).unwrap();
        assert_eq!(from_types["spec"], from_schema["spec"], "{name}");
    }
}

#[test]
fn violations_never_quote_a_password() {
    let cases: Vec<RejectedCase> = read_yaml(&testdata("refused.yaml"));
    let mut cases_with_password = 0;

    for case in cases {
        let document = build_document(&case.base, &case.set);
        if document.to_string().contains("hunter2") {
            cases_with_password += 1;
            let violations = validate(&document).unwrap_err();
            assert!(
                !format!("{violations:?}").contains("hunter2"),
                "{}",
                case.name
            );
        }
    }

    assert!(cases_with_password >= 4);
}
