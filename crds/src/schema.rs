//! Converts the schema that schemars generates into the form that the API server accepts.

use schemars::Schema;
use schemars::transform::transform_subschemas;
use serde_json::{Map, Value, json};

use crate::rule::{ValidationRule, registry::RULES};

/// Converts the schema of `spec`, and attaches the CEL rules to the objects that they belong to.
pub(crate) fn make_structural_with_rules(schema: &mut Schema) {
    make_structural(schema);

    for (path, rules) in RULES {
        let rules: Vec<_> = rules().into_iter().map(ValidationRule::into_cel).collect();

        let pointer: Vec<_> = path
            .split_terminator('.')
            .flat_map(|name| ["/properties/", name])
            .collect();
        let object = schema
            .pointer_mut(&pointer.concat())
            .expect("every path in RULES exists in the schema");
        object["x-kubernetes-validations"] = json!(rules);
    }
}

/// Recursively converts a schema to a structural schema, which Kubernetes requires in a CRD.
///
/// - Removes `null`, because a `null` field means the same as an absent one. The API server drops a
///   `null` unless the schema says `nullable`, and so does [`crate::validate`].
/// - Removes `additionalProperties: false`, which structural schemas forbid. Unknown fields are
///   still rejected.
/// - Replaces the format `uint32`, which `OpenAPI` does not define.
/// - Converts descriptions from rustdoc to plain text.
pub(crate) fn make_structural(schema: &mut Schema) {
    transform_subschemas(&mut make_structural, schema);
    let Some(fields) = schema.as_object_mut() else {
        return;
    };

    remove_null(fields);
    fields.remove("$schema");
    fields.remove("title");
    if fields.get("additionalProperties") == Some(&Value::Bool(false)) {
        fields.remove("additionalProperties");
    }
    if fields.get("default").is_some_and(Value::is_null) {
        fields.remove("default");
    }

    if fields
        .get("format")
        .is_some_and(|format| format == "uint32")
    {
        fields.insert("format".to_owned(), json!("int64"));
    }
    if let Some(Value::String(text)) = fields.get_mut("description") {
        *text = to_plain_text(text);
    }
}

/// Removes the `null` alternative that an `Option` adds to `type`, `enum` or `anyOf`. If only one
/// type or schema remains, it replaces the list.
fn remove_null(fields: &mut Map<String, Value>) {
    if let Some(Value::Array(types)) = fields.get_mut("type") {
        types.retain(|name| name != "null");
        if let [only] = types.as_slice() {
            let only = only.clone();
            fields.insert("type".to_owned(), only);
        }
    }

    if let Some(Value::Array(values)) = fields.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }

    let Some(Value::Array(choices)) = fields.get_mut("anyOf") else {
        return;
    };
    choices.retain(|choice| choice.get("type") != Some(&json!("null")));
    if let [Value::Object(only)] = choices.as_slice() {
        let only = only.clone();
        fields.remove("anyOf");
        for (name, value) in only {
            fields.entry(name).or_insert(value);
        }
    }
}

/// Joins the lines of each paragraph of a doc comment, and removes its backticks.
fn to_plain_text(text: &str) -> String {
    let paragraphs = text
        .split("\n\n")
        .map(|paragraph| paragraph.split_whitespace().collect::<Vec<_>>().join(" "));
    paragraphs.collect::<Vec<_>>().join("\n\n").replace('`', "")
}
