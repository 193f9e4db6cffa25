//! Helpers for testing the Helm charts in `charts/`: their values, their generated documentation,
//! and their rendered output.
//!
//! `values.yaml` is the single description of a chart's values. [`readme`] and [`schema`] generate
//! the README's list and the JSON schema from its comments.

pub mod alerts;
pub mod helm;
pub mod readme;
pub mod schema;
pub mod values;

pub use pawl_fixtures::programs::repo_root;

use std::path::{Path, PathBuf};

/// The names of all charts in the repository.
pub const ALL_CHARTS: [&str; 2] = ["pawl", "pawl-demo"];

/// Returns the directory of the named chart.
pub fn chart_dir(chart: &str) -> PathBuf {
    repo_root().join("charts").join(chart)
}

/// Reads a file into a string.
///
/// # Panics
/// If the file cannot be read. The message includes the path.
pub fn read_file(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
