//! Checks a document against the generated schema, as the API server does with strict field validation.
//!
//! The check interprets the schema itself, so that bounds are defined only on the types. It supports exactly the
//! keywords that this schema uses: a test fails at the first use of a new one.

use std::sync::LazyLock;

use serde_json::{Map, Number, Value};

use crate::{ApiDuration, Violation, pattern::is_match};

/// The generated schema without descriptions, defaults and rules: the part that defines a document's structure. It is
/// stored in a file, because generating it takes ten milliseconds, a fifth of the time in which the sidecar has to be
/// ready. A test compares the file with the types, and `make bless` regenerates it.
static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("structure/schema.json")).expect("the file is generated")
});

/// Adds the faults of a document without `apiVersion`, `kind`, `metadata` and `status`. Drops the fields that are `null`, because they
/// count as absent.
pub(crate) fn check(document: &mut Map<String, Value>, wrong: &mut Vec<Violation>) {
    check_object(&SCHEMA, document, "", wrong);
}

fn check_object(
    schema: &Value,
    object: &mut Map<String, Value>,
    prefix: &str,
    wrong: &mut Vec<Violation>,
) {
    let fields = &schema["properties"];
    object.retain(|name, value| !value.is_null() || fields[name].is_null());
    for name in texts(&schema["required"]) {
        if !object.contains_key(name) {
            wrong.push(Violation::new(format!("{prefix}{name}"), "is required"));
        }
    }
    for (name, value) in object {
        match fields.get(name) {
            Some(field) => check_value(field, value, &format!("{prefix}{name}"), wrong),
            None => wrong.push(Violation::unknown(prefix, name)),
        }
    }
}

fn check_value(schema: &Value, value: &mut Value, path: &str, wrong: &mut Vec<Violation>) {
    // Only `x-kubernetes-int-or-string` has no type.
    let kind = schema["type"].as_str();
    let faults = match (kind, value) {
        (Some("object"), Value::Object(object)) => {
            return check_object(schema, object, &format!("{path}."), wrong);
        }
        (Some("array"), Value::Array(list)) => {
            check_items(schema, list, path, wrong);
            vec![size_fault(schema, "Items", list.len(), "items")]
        }
        (Some("string") | None, Value::String(text)) => vec![
            choice_fault(schema, text),
            size_fault(schema, "Length", text.chars().count(), "characters"),
            pattern_fault(schema, text),
        ],
        (Some("integer") | None, Value::Number(number)) if !number.is_f64() => {
            vec![range_fault(schema, number)]
        }
        _ => vec![Some(format!("must be {}", expected(schema)))],
    };
    wrong.extend(
        faults
            .iter()
            .flatten()
            .map(|fault| Violation::new(path, fault)),
    );
}

fn check_items(schema: &Value, list: &mut [Value], path: &str, wrong: &mut Vec<Violation>) {
    for index in 0..list.len() {
        let path = format!("{path}[{index}]");
        if schema["x-kubernetes-list-type"] == "set" && list[..index].contains(&list[index]) {
            wrong.push(Violation::new(&path, "must not be twice in the list"));
        }
        check_value(&schema["items"], &mut list[index], &path, wrong);
    }
}

fn expected(schema: &Value) -> &'static str {
    match schema["type"].as_str() {
        _ if schema["pattern"] == ApiDuration::PATTERN => "a duration such as 250ms, 10s or 1h30m",
        Some("object") => "an object",
        Some("array") => "a list",
        Some("string") => "a string",
        Some(_) => "an integer",
        None => "an integer or a string",
    }
}

fn choice_fault(schema: &Value, text: &str) -> Option<String> {
    let choices = texts(schema.get("enum")?);
    (!choices.contains(&text)).then(|| format!("must be one of {}", choices.join(", ")))
}

/// `keyword` is the end of `minItems` or `minLength`. The length of a string is its number of characters, as for the API server.
fn size_fault(schema: &Value, keyword: &str, size: usize, unit: &str) -> Option<String> {
    let bound = |side| schema[format!("{side}{keyword}")].as_u64();
    match (bound("min"), bound("max"), size as u64) {
        (Some(least), _, size) if size < least => {
            Some(format!("must have at least {least} {unit}"))
        }
        (_, Some(most), size) if size > most => Some(format!("must have at most {most} {unit}")),
        _ => None,
    }
}

fn pattern_fault(schema: &Value, text: &str) -> Option<String> {
    match schema["pattern"].as_str()? {
        ApiDuration::PATTERN => Some(text.parse::<ApiDuration>().err()?.to_string()),
        pattern => (!is_match(pattern, text)).then(|| format!("must match {pattern}")),
    }
}

/// The definition has the bounds of integers as floating-point numbers. They are exact, because they are far below 2^53.
fn range_fault(schema: &Value, number: &Number) -> Option<String> {
    let (least, most) = (schema["minimum"].as_f64()?, schema["maximum"].as_f64()?);
    (!(least..=most).contains(&number.as_f64()?))
        .then(|| format!("must be between {least} and {most}"))
}

fn texts(list: &Value) -> Vec<&str> {
    let entries = list.as_array().into_iter().flatten();
    entries.filter_map(Value::as_str).collect()
}

#[cfg(test)]
mod tests;
