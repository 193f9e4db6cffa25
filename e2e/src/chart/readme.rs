//! Generates the list of values in a chart's `README.md`.

use std::fmt::Write as _;

use serde_json::Value;

use super::values::Field;

/// The HTML comment that precedes the generated list.
pub const BEGIN: &str =
    "<!-- Generated from values.yaml by the test `charts`; `make bless` regenerates it. -->";
/// The HTML comment that follows the generated list.
pub const END: &str = "<!-- End of what is made. -->";

/// Returns `page` with the list between the two markers regenerated from `fields`.
///
/// # Panics
/// If the page lacks the markers.
pub fn with_values(page: &str, fields: &[Field]) -> String {
    let (before, rest) = page
        .split_once(BEGIN)
        .expect("the page has the begin marker");
    let (_, after) = rest.split_once(END).expect("the page has the end marker");
    format!("{before}{BEGIN}\n{}{END}{after}", list(fields))
}

/// Renders the values as Markdown. Ungrouped values come first. Each top-level group becomes a
/// heading, and each nested group a list item.
fn list(fields: &[Field]) -> String {
    let mut fields: Vec<&Field> = fields.iter().collect();
    fields.sort_by_key(|field| field.is_group || field.path.len() > 1);

    let mut text = "\n".to_owned();
    for field in fields {
        let name = field.path.join(".");
        let about = &field.text;
        let indent = "  ".repeat(field.path.len().saturating_sub(2));
        match (field.is_group, field.path.len()) {
            (true, 1) => writeln!(text, "\n### {name}\n{about}\n"),
            (true, _) => writeln!(text, "{indent}- **{name}**: {about}"),
            (false, _) => writeln!(text, "{indent}- `{name}`{}: {about}", shown(&field.default)),
        }
        .expect("writing to a string cannot fail");
    }

    text + "\n"
}

/// Formats a default value as a suffix in parentheses. An empty string is omitted.
fn shown(default: &Value) -> String {
    match default {
        Value::String(text) if text.is_empty() => String::new(),
        Value::String(text) => format!(" (`{text}`)"),
        value => format!(" (`{value}`)"),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::values::read, *};

    #[test]
    fn every_value_is_an_item_below_its_group() {
        let fields = read(
            "# Group.\ng:\n  # Inner.\n  i:\n    # Deep.\n    d: x\n  # Later.\n  l: []\n# Alone.\na: 1\n",
        );
        let page = with_values(&format!("head\n{BEGIN}\nold\n{END}\ntail\n"), &fields);

        let list = "- `a` (`1`): Alone.\n\n### g\nGroup.\n\n\
                    - **g.i**: Inner.\n  - `g.i.d` (`x`): Deep.\n- `g.l` (`[]`): Later.\n";
        assert_eq!(page, format!("head\n{BEGIN}\n\n{list}\n{END}\ntail\n"));
    }
}
