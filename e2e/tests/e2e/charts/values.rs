//! Generates each chart's README and schema from its `values.yaml`, and tests that every value is
//! used.

use expect_test::expect_file;
use pawl_e2e::chart::{ALL, folder, read, readme, schema, values};

#[test]
fn golden_every_value_is_in_the_readme() {
    for chart in ALL {
        let fields = values::read(&read(&folder(chart).join("values.yaml")));
        let page = folder(chart).join("README.md");
        expect_file![&page].assert_eq(&readme::with_values(&read(&page), &fields));
    }
}

#[test]
fn golden_the_schema_is_closed_over_every_value() {
    for chart in ALL {
        let fields = values::read(&read(&folder(chart).join("values.yaml")));
        assert!(fields.len() > 20, "{chart}: only {} fields", fields.len());
        expect_file![folder(chart).join("values.schema.json")]
            .assert_eq(&schema::of(chart, &fields));
    }
}

/// A value that no template uses would have no effect, and its description would be wrong.
#[test]
fn every_value_is_used() {
    for chart in ALL {
        let templates = templates(&folder(chart).join("templates"));
        for field in values::read(&read(&folder(chart).join("values.yaml"))) {
            let last = field.path.last().expect("a path has a last key");

            // Templates often assign a group of values to a variable, so search only for the last
            // segment of the path.
            let step = format!(".{last}");
            let is_used = templates.match_indices(&step).any(|(place, _)| {
                !templates[place + step.len()..].starts_with(|c: char| c.is_ascii_alphanumeric())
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
fn templates(folder: &std::path::Path) -> String {
    let mut text = String::new();
    for entry in std::fs::read_dir(folder).expect("the templates directory exists") {
        let path = entry.expect("the directory is readable").path();
        if path.is_dir() {
            text.push_str(&templates(&path));
        } else {
            text.push_str(&read(&path));
        }
    }
    text
}
