//! Checks a document against the generated schema, as the API server does with strict field
//! validation.
//!
//! The check interprets the schema, so that bounds need to be declared only on the Rust types. It
//! supports only the keywords that this schema uses, and a test fails if the schema starts using
//! another one.

use std::sync::LazyLock;

use serde_json::{Map, Number, Value};

use crate::{ApiDuration, Violation, pattern::is_match};

/// The structural part of the generated schema, without descriptions, defaults and CEL rules.
///
/// It is checked in as a file, because generating it takes 10 ms, which is a fifth of the sidecar's
/// startup budget. A test compares the file with the types, and `make bless` regenerates it.
static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("structure/schema.json"))
        .expect("the generated schema file is valid JSON")
});

/// Checks a document against the schema, and adds any problems to `violations`.
///
/// The caller must already have removed `apiVersion`, `kind`, `metadata` and `status`. This
/// function removes known fields whose value is `null`, because they count as absent.
pub(crate) fn check(document: &mut Map<String, Value>, violations: &mut Vec<Violation>) {
    check_object(&SCHEMA, document, "", violations);
}

/// Returns whether a policy has a field at this dotted path, such as `spec.keys.allow`.
pub fn is_field(path: &str) -> bool {
    !field_schema(path).is_null()
}

/// Returns whether the field at a dotted path is known and has a type other than string.
pub(crate) fn is_non_string_field(path: &str) -> bool {
    let type_name = field_schema(path)["type"].as_str();
    type_name.is_some_and(|name| name != "string")
}

fn field_schema(path: &str) -> &'static Value {
    path.split('.')
        .fold(&*SCHEMA, |schema, name| &schema["properties"][name])
}

fn check_object(
    schema: &Value,
    object: &mut Map<String, Value>,
    prefix: &str,
    violations: &mut Vec<Violation>,
) {
    let fields = &schema["properties"];
    // A known field that is `null` counts as absent. An unknown one is kept, to be reported below.
    object.retain(|name, value| !value.is_null() || fields[name].is_null());

    for name in string_items(&schema["required"]) {
        if !object.contains_key(name) {
            violations.push(Violation::new(format!("{prefix}{name}"), "is required"));
        }
    }

    for (name, value) in object {
        match fields.get(name) {
            Some(field) => check_value(field, value, &format!("{prefix}{name}"), violations),
            None => violations.push(Violation::unknown_field(prefix, name)),
        }
    }
}

fn check_value(schema: &Value, value: &mut Value, path: &str, violations: &mut Vec<Violation>) {
    let schema_type = schema["type"].as_str();
    let errors = match (schema_type, value) {
        (Some("object"), Value::Object(object)) => {
            return check_object(schema, object, &format!("{path}."), violations);
        }
        (Some("array"), Value::Array(list)) => {
            check_items(schema, list, path, violations);
            vec![size_error(schema, "Items", list.len(), "items")]
        }
        // A schema without a type is `x-kubernetes-int-or-string`, so `None` matches both this arm
        // and the next.
        (Some("string") | None, Value::String(text)) => vec![
            enum_error(schema, text),
            size_error(schema, "Length", text.chars().count(), "characters"),
            pattern_error(schema, text),
        ],
        (Some("integer") | None, Value::Number(number)) if !number.is_f64() => {
            vec![range_error(schema, number)]
        }
        _ => vec![Some(format!("must be {}", expected_type(schema)))],
    };

    for message in errors.iter().flatten() {
        violations.push(Violation::new(path, message));
    }
}

fn check_items(schema: &Value, list: &mut [Value], path: &str, violations: &mut Vec<Violation>) {
    for index in 0..list.len() {
        let path = format!("{path}[{index}]");
        if schema["x-kubernetes-list-type"] == "set" && list[..index].contains(&list[index]) {
            violations.push(Violation::new(&path, "is a duplicate"));
        }
        check_value(&schema["items"], &mut list[index], &path, violations);
    }
}

/// Describes the type of value that `schema` expects, for use in an error message.
fn expected_type(schema: &Value) -> &'static str {
    match schema["type"].as_str() {
        _ if schema["pattern"] == ApiDuration::PATTERN => "a duration such as 250ms, 10s or 1h30m",
        Some("object") => "an object",
        Some("array") => "a list",
        Some("string") => "a string",
        Some(_) => "an integer",
        None => "an integer or a string",
    }
}

fn enum_error(schema: &Value, text: &str) -> Option<String> {
    let choices = string_items(schema.get("enum")?);
    (!choices.contains(&text)).then(|| format!("must be one of {}", choices.join(", ")))
}

/// Checks `size` against the schema's `min<suffix>` and `max<suffix>`, where `suffix` is `Items` or
/// `Length`. Like the API server, callers measure strings in characters.
fn size_error(schema: &Value, suffix: &str, size: usize, unit: &str) -> Option<String> {
    let bound = |side| schema[format!("{side}{suffix}")].as_u64();
    match (bound("min"), bound("max"), size as u64) {
        (Some(min), _, size) if size < min => Some(format!("must have at least {min} {unit}")),
        (_, Some(max), size) if size > max => Some(format!("must have at most {max} {unit}")),
        _ => None,
    }
}

fn pattern_error(schema: &Value, text: &str) -> Option<String> {
    match schema["pattern"].as_str()? {
        // The duration parser gives a more helpful message than the pattern would.
        ApiDuration::PATTERN => Some(text.parse::<ApiDuration>().err()?.to_string()),
        pattern => (!is_match(pattern, text)).then(|| format!("must match {pattern}")),
    }
}

/// Checks an integer against the schema's bounds. The CRD stores them as floating-point numbers,
/// which is exact because they are far below 2^53.
fn range_error(schema: &Value, number: &Number) -> Option<String> {
    let min = schema["minimum"].as_f64()?;
    let max = schema["maximum"].as_f64()?;
    let is_in_range = (min..=max).contains(&number.as_f64()?);

    (!is_in_range).then(|| format!("must be between {min} and {max}"))
}

fn string_items(list: &Value) -> Vec<&str> {
    let entries = list.as_array().into_iter().flatten();
    entries.filter_map(Value::as_str).collect()
}

#[cfg(test)]
mod tests;
