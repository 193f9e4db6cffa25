//! Generates each chart's README and schema from its `values.yaml`, and tests that every value is
//! used.

use expect_test::expect_file;
use pawl_e2e::chart::{ALL_CHARTS, chart_dir, read_file, readme, schema, values};

#[test]
fn golden_every_value_is_in_the_readme() {
    for chart in ALL_CHARTS {
        let fields = values::parse_fields(&read_file(&chart_dir(chart).join("values.yaml")));
        let page = chart_dir(chart).join("README.md");
        expect_file![&page].assert_eq(&readme::regenerate_values(&read_file(&page), &fields));
    }
}

#[test]
fn golden_the_schema_lists_every_value() {
    for chart in ALL_CHARTS {
        let fields = values::parse_fields(&read_file(&chart_dir(chart).join("values.yaml")));
        assert!(fields.len() > 20, "{chart}: only {} fields", fields.len());
        expect_file![chart_dir(chart).join("values.schema.json")]
            .assert_eq(&schema::generate(chart, &fields));
    }
}

/// A value that no template uses would have no effect, and its description would be wrong.
#[test]
fn every_value_is_used() {
    for chart in ALL_CHARTS {
        let templates = read_templates(&chart_dir(chart).join("templates"));
        for field in values::parse_fields(&read_file(&chart_dir(chart).join("values.yaml"))) {
            let last = field.path.last().expect("a path has a last key");

            // Templates often assign a group of values to a variable, so search only for the last
            // segment of the path.
            let needle = format!(".{last}");
            let is_used = templates.match_indices(&needle).any(|(offset, _)| {
                !templates[offset + needle.len()..].starts_with(|c: char| c.is_ascii_alphanumeric())
            });

            assert!(
                is_used,
                "{chart}: no template uses {}",
                field.path.join(".")
            );
        }
    }
}

/// Concatenates all files in a directory and its subdirectories.
pub(super) fn read_templates(directory: &std::path::Path) -> String {
    let mut text = String::new();
    for entry in std::fs::read_dir(directory).expect("the templates directory exists") {
        let path = entry.expect("the directory is readable").path();
        if path.is_dir() {
            text.push_str(&read_templates(&path));
        } else {
            text.push_str(&read_file(&path));
        }
    }
    text
}
