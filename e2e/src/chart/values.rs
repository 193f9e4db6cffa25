//! Parses a chart's `values.yaml`, including the comments that document the values.

use serde_json::{Map, Value};

/// Marks a comment line that contains a JSON object with additional schema keywords.
const SCHEMA_PREFIX: &str = "@schema ";

/// A documented key of `values.yaml`: either a value or a group of values.
#[derive(Debug, Clone)]
pub struct ValuesField {
    /// The keys that lead to the field, outermost first.
    pub path: Vec<String>,
    /// The comment above the key, joined into one line and without its `@schema` lines.
    pub description: String,
    /// The keywords from the comment's `@schema` lines.
    pub schema: Map<String, Value>,
    /// The value that `values.yaml` sets.
    pub default: Value,
    /// Whether the field is a mapping whose keys are documented as fields of their own.
    pub is_group: bool,
}

/// Parses the fields of `values.yaml`, in the order in which they appear.
///
/// # Panics
/// If `yaml` is not valid YAML, or a field has no comment directly above it.
pub fn parse_fields(yaml: &str) -> Vec<ValuesField> {
    let values: Value = serde_saphyr::from_str(yaml).expect("values.yaml is YAML");
    let mut fields = Vec::new();
    let mut comment: Vec<&str> = Vec::new();
    // The keys that enclose the current line, each with its indentation.
    let mut path: Vec<(usize, String)> = Vec::new();
    // The indentation of the preceding value. Lines that are indented further are its content, not
    // fields.
    let mut value_indent: Option<usize> = None;

    for line in yaml.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.is_empty() {
            comment.clear();
            continue;
        }

        if value_indent.is_some_and(|value_indent| indent > value_indent) {
            continue;
        }
        value_indent = None;

        if let Some(text) = line.strip_prefix('#') {
            comment.push(text.trim());
            continue;
        }

        let (key, _) = line
            .split_once(':')
            .unwrap_or_else(|| panic!("not a key: {line}"));
        path.retain(|(outer, _)| *outer < indent);
        path.push((indent, key.to_owned()));

        let keys: Vec<String> = path.iter().map(|(_, key)| key.clone()).collect();
        let field = build_field(keys, &comment, &values);
        comment.clear();
        if !field.is_group {
            value_indent = Some(indent);
        }
        fields.push(field);
    }

    fields
}

/// Builds the field at `path` from its comment lines and its default in `values`.
fn build_field(path: Vec<String>, comment: &[&str], values: &Value) -> ValuesField {
    let name = path.join(".");
    let pointer = format!("/{}", path.join("/"));
    let default = values
        .pointer(&pointer)
        .unwrap_or_else(|| panic!("{name} is not in the values"))
        .clone();

    let mut schema = Map::new();
    let mut description = Vec::new();
    for line in comment {
        match line.strip_prefix(SCHEMA_PREFIX) {
            Some(json) => schema.extend(
                serde_json::from_str::<Map<String, Value>>(json)
                    .unwrap_or_else(|error| panic!("{name}: @schema: {error}")),
            ),
            None => description.push(*line),
        }
    }

    let description = description.join(" ");
    assert!(
        description.ends_with('.'),
        "{name} is not described by a sentence right above it: {description:?}"
    );

    // A mapping is a single free-form value if it is empty or has an explicit type.
    let is_group = !schema.contains_key("type")
        && default.as_object().is_some_and(|fields| !fields.is_empty());
    ValuesField {
        path,
        description,
        schema,
        default,
        is_group,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const YAML: &str = r#"# About the file.

# A group.
group:
  # A number of
  # two lines.
  # @schema {"minimum":1}
  number: 3
  # Free.
  # @schema {"type":"object"}
  free:
    inner: 1
# A list.
list:
  - a: 1
"#;

    #[test]
    fn a_comment_describes_the_key_below_it() {
        let fields = parse_fields(YAML);

        let names: Vec<_> = fields.iter().map(|field| field.path.join(".")).collect();
        assert_eq!(names, ["group", "group.number", "group.free", "list"]);
        assert_eq!(fields[1].description, "A number of two lines.");
        assert_eq!(fields[1].schema["minimum"], json!(1));
        assert_eq!(
            fields
                .iter()
                .map(|field| field.is_group)
                .collect::<Vec<_>>(),
            [true, false, false, false]
        );
        assert_eq!(fields[3].default, json!([{"a": 1}]));
    }

    #[test]
    #[should_panic(expected = "b is not described")]
    fn a_value_without_a_comment_is_rejected() {
        parse_fields("# Described.\na: 1\nb: 2\n");
    }
}
