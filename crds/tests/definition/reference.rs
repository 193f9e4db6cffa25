//! Generates `docs/policy.md` from the schema.

use std::{collections::BTreeMap, fmt::Write};

use serde_json::Value;

const INTRODUCTION: &str = "\
<!-- Generated from the types in crds/src; the test `definition` of pawl-crds checks it, and `make bless` regenerates it. -->
# LockPolicy

A policy says where locks are stored, how long they last and which keys are allowed. `kubectl explain lockpolicy.spec` shows the same
texts, and [examples](examples) has a policy for each backend. The smallest one:

```yaml
apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: payments
spec:
  backend:
    redis:
      url: redis://redis:6379/0
```

The name has 1 to 63 lower-case letters, digits and hyphens. Durations have the units `h`, `m`, `s` and `ms`, as in `1h30m`. An address must not
contain a password, and must not be link-local or a metadata service. `redis` has exactly one of `url`, `sentinel` and `cluster`.
A refusal names the field and what to write.

A change reaches running pods without a restart, with [a few exceptions](injection.md#when-changes-take-effect). To change the server or
`keys.prefix`, see [Move a policy](move-a-policy.md).
";

/// The schemas of the types that several fields use, by the title of their section.
type SharedTypes<'a> = BTreeMap<&'static str, &'a Value>;

/// Renders the whole page from the CRD's root schema.
pub(crate) fn render_page(root: &Value) -> String {
    let mut page = INTRODUCTION.to_owned();
    let mut shared = SharedTypes::new();

    write_section(&mut page, "spec", &root["properties"]["spec"], &mut shared);
    // "TLS" precedes the types that only its own fields use.
    for title in ["Amounts", "Credentials", "TLS", "Authorities", "Secret"] {
        let schema = shared[title];
        write!(page, "\n## {title}\n").unwrap();
        write_field_list(&mut page, schema, &mut shared);
    }

    let status = &root["properties"]["status"];
    write_section(&mut page, "status", status, &mut shared);

    page
}

/// Returns the title of the section for a field's type, if several fields use that type.
fn shared_title(name: &str) -> Option<&'static str> {
    match name {
        "tls" => Some("TLS"),
        "limits" | "requests" => Some("Amounts"),
        "credentialsSecretRef" => Some("Credentials"),
        "caSecretRef" => Some("Authorities"),
        _ => name.ends_with("SecretRef").then_some("Secret"),
    }
}

fn fields(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema["properties"].as_object().into_iter().flatten()
}

fn has_section(name: &str, field: &Value) -> bool {
    field["type"] == "object" && shared_title(name).is_none()
}

/// Writes the section for the object at `path`, followed by the sections of its nested objects.
fn write_section<'a>(
    page: &mut String,
    path: &str,
    schema: &'a Value,
    shared: &mut SharedTypes<'a>,
) {
    write!(page, "\n## {path}\n").unwrap();
    if let Some(description) = schema["description"].as_str() {
        writeln!(page, "{}", escape_markdown(description)).unwrap();
    }
    write_field_list(page, schema, shared);

    // The backends come last, because a reader needs only one of them.
    let mut children: Vec<_> = fields(schema).collect();
    children.sort_by_key(|(name, _)| *name == "backend");
    for (name, field) in children {
        if has_section(name, field) {
            write_section(page, &format!("{path}.{name}"), field, shared);
        } else if field["items"]["type"] == "object" {
            write_section(page, &format!("{path}.{name}[]"), &field["items"], shared);
        }
    }
}

/// Writes a list item for each field that has no section of its own.
fn write_field_list<'a>(page: &mut String, schema: &'a Value, shared: &mut SharedTypes<'a>) {
    let listed = fields(schema).filter(|(name, field)| !has_section(name, field));
    for (index, (name, field)) in listed.enumerate() {
        let mut details = match shared_title(name) {
            Some(title) => {
                let first = shared.entry(title).or_insert(field);
                assert_eq!(first["properties"], field["properties"], "{name}");
                format!("[{title}](#{})", title.to_lowercase())
            }
            None => type_name(field),
        };
        let mut required = schema["required"].as_array().into_iter().flatten();
        if required.any(|required| required == name) {
            details.push_str(", required");
        }

        // Most descriptions state the default themselves, because `kubectl explain` does not show
        // it.
        let description = field["description"].as_str().unwrap_or_default();
        if !field["default"].is_null() && !description.contains("Default") {
            write!(details, ", default `{}`", field["default"]).unwrap();
        }

        let gap = if index == 0 { "\n" } else { "" };
        writeln!(
            page,
            "{gap}- `{name}` ({details}): {}",
            escape_markdown(description)
        )
        .unwrap();
    }
}

/// Returns the name of a field's type as the reference displays it.
fn type_name(field: &Value) -> String {
    let is_duration = field["pattern"] == pawl_crds::ApiDuration::PATTERN;
    match field["type"].as_str() {
        Some("string") if is_duration => "duration".to_owned(),
        Some("string") if field["enum"].is_array() => {
            let choices = field["enum"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            choices
                .map(|choice| format!("`{choice}`"))
                .collect::<Vec<_>>()
                .join(" or ")
        }
        Some("string") if field["format"] == "date-time" => "time".to_owned(),
        Some("array") => format!("list of {}", type_name(&field["items"])),
        Some(kind) => kind.to_owned(),
        None => "quantity".to_owned(),
    }
}

/// Escapes the characters that Markdown would interpret as emphasis or HTML tags.
fn escape_markdown(text: &str) -> String {
    text.replace('*', "\\*")
        .replace('_', "\\_")
        .replace('<', "&lt;")
}
