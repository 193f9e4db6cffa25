//! Converts the schema that schemars generates into the form that the API server accepts.

use schemars::Schema;
use schemars::transform::transform_subschemas;
use serde_json::{Map, Value, json};

use crate::rule::{Rule, registry::RULES};

/// Converts the schema of `spec`, and adds the rules to the objects that they belong to.
pub(crate) fn spec(schema: &mut Schema) {
    tidy(schema);
    for (path, rules) in RULES {
        let mut rules: Vec<_> = rules().into_iter().map(Rule::into_cel).collect();
        if path.is_empty() {
            rules.extend(crate::location::cel_rules());
        }
        let pointer: Vec<_> = path
            .split_terminator('.')
            .flat_map(|name| ["/properties/", name])
            .collect();
        let object = schema.pointer_mut(&pointer.concat());
        object.expect("rules belong to objects of the schema")["x-kubernetes-validations"] =
            json!(rules);
    }
}

/// Converts a schema and all schemas below it.
///
/// - Removes `null`: an absent field and a `null` one mean the same. The API server drops a `null` unless the schema
///   says `nullable`, and so does [`crate::validate`].
/// - Removes `additionalProperties: false`, which structural schemas forbid. Unknown fields are refused all the same.
/// - Replaces the format `uint32`, which `OpenAPI` does not define.
/// - Joins the lines of descriptions.
pub(crate) fn tidy(schema: &mut Schema) {
    transform_subschemas(&mut tidy, schema);
    let Some(fields) = schema.as_object_mut() else {
        return;
    };
    take_out_null(fields);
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
        *text = unwrap_lines(text);
    }
}

/// Removes the `null` of an `Option`, from a list of types or from a choice of two schemas.
fn take_out_null(fields: &mut Map<String, Value>) {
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

fn unwrap_lines(text: &str) -> String {
    let paragraphs = text
        .split("\n\n")
        .map(|paragraph| paragraph.split_whitespace().collect::<Vec<_>>().join(" "));
    paragraphs.collect::<Vec<_>>().join("\n\n").replace('`', "")
}
