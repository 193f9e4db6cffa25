//! Generates `values.schema.json`. The schema forbids unknown values, so that Helm rejects a
//! misspelled value instead of ignoring it.

use serde_json::{Map, Value, json};

use super::values::ValuesField;

/// Generates the JSON schema of a chart's values, pretty-printed.
///
/// # Panics
/// If a field's default is `null` and no `@schema` line gives its type.
pub fn generate(chart: &str, fields: &[ValuesField]) -> String {
    let mut root = json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": format!("Values of the chart {chart}"),
        "description": "Made from values.yaml.",
        "type": "object",
        "additionalProperties": false,
        "properties": {
            "enabled": {
                "description": "Not used here. A chart that contains this one may have it as its condition.",
                "type": "boolean",
            },
        },
    });

    for field in fields {
        let (last, groups) = field.path.split_last().expect("a path is never empty");
        let mut parent = &mut root;
        for group in groups {
            parent = &mut parent["properties"][group.as_str()];
        }
        parent["properties"][last.as_str()] = Value::Object(field_schema(field));
    }

    let mut text = serde_json::to_string_pretty(&root).expect("valid JSON");
    text.push('\n');
    text
}

/// Builds the schema of one field. Its `@schema` lines override the derived keywords.
fn field_schema(field: &ValuesField) -> Map<String, Value> {
    let mut property = Map::new();
    property.insert("description".to_owned(), field.description.clone().into());
    property.insert("type".to_owned(), json_type(field).into());
    if field.is_group {
        property.insert("additionalProperties".to_owned(), false.into());
        property.insert("properties".to_owned(), json!({}));
    } else {
        property.insert("default".to_owned(), field.default.clone());
    }

    property.extend(field.schema.clone());
    property
}

fn json_type(field: &ValuesField) -> &'static str {
    match &field.default {
        Value::Bool(_) => "boolean",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
        Value::Null if field.schema.contains_key("type") => "null",
        Value::Null => panic!("{}: say its type with @schema", field.path.join(".")),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::values::parse_fields, *};

    #[test]
    fn groups_are_closed_and_values_have_their_type() {
        let fields = parse_fields(
            "# Group.\na:\n  # Value.\n  # @schema {\"enum\":[\"x\",\"y\"]}\n  b: x\n",
        );
        let schema: Value = serde_json::from_str(&generate("test", &fields)).unwrap();

        let group = &schema["properties"]["a"];
        assert_eq!(group["additionalProperties"], false);
        assert_eq!(
            group["properties"]["b"],
            json!({"description": "Value.", "type": "string", "default": "x", "enum": ["x", "y"]})
        );
        assert_eq!(schema["additionalProperties"], false);
    }
}
