//! Generates the list of values in a chart's `README.md`.

use std::fmt::Write as _;

use serde_json::Value;

use super::values::ValuesField;

/// The HTML comment that precedes the generated list.
pub const BEGIN_MARKER: &str =
    "<!-- Generated from values.yaml by the test `charts`; `make bless` regenerates it. -->";
/// The HTML comment that follows the generated list.
pub const END_MARKER: &str = "<!-- End of the generated section. -->";

/// Returns `page` with the list between the two markers regenerated from `fields`.
///
/// # Panics
/// If the page lacks the markers.
pub fn regenerate_values(page: &str, fields: &[ValuesField]) -> String {
    let (before, rest) = page
        .split_once(BEGIN_MARKER)
        .expect("the page has the begin marker");
    let (_, after) = rest
        .split_once(END_MARKER)
        .expect("the page has the end marker");
    format!(
        "{before}{BEGIN_MARKER}\n{}{END_MARKER}{after}",
        render_list(fields)
    )
}

/// Renders the values as Markdown. Ungrouped values come first. Each top-level group becomes a
/// heading, and each nested group a list item.
fn render_list(fields: &[ValuesField]) -> String {
    let mut fields: Vec<&ValuesField> = fields.iter().collect();
    fields.sort_by_key(|field| field.is_group || field.path.len() > 1);

    let mut text = "\n".to_owned();
    for field in fields {
        let name = field.path.join(".");
        let description = &field.description;
        let indent = "  ".repeat(field.path.len().saturating_sub(2));
        match (field.is_group, field.path.len()) {
            (true, 1) => writeln!(text, "\n### {name}\n{description}\n"),
            (true, _) => writeln!(text, "{indent}- **{name}**: {description}"),
            (false, _) => writeln!(
                text,
                "{indent}- `{name}`{}: {description}",
                format_default(&field.default)
            ),
        }
        .expect("writing to a string cannot fail");
    }

    text + "\n"
}

/// Formats a default value as a suffix in parentheses. An empty string is omitted.
fn format_default(default: &Value) -> String {
    match default {
        Value::String(text) if text.is_empty() => String::new(),
        Value::String(text) => format!(" (`{text}`)"),
        value => format!(" (`{value}`)"),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::values::parse_fields, *};

    #[test]
    fn every_value_is_an_item_below_its_group() {
        let fields = parse_fields(
            "# Group.\ng:\n  # Inner.\n  i:\n    # Deep.\n    d: x\n  # Later.\n  l: []\n# Alone.\na: 1\n",
        );
        let page = regenerate_values(
            &format!("head\n{BEGIN_MARKER}\nold\n{END_MARKER}\ntail\n"),
            &fields,
        );

        let list = "- `a` (`1`): Alone.\n\n### g\nGroup.\n\n\
                    - **g.i**: Inner.\n  - `g.i.d` (`x`): Deep.\n- `g.l` (`[]`): Later.\n";
        assert_eq!(
            page,
            format!("head\n{BEGIN_MARKER}\n\n{list}\n{END_MARKER}\ntail\n")
        );
    }
}
