//! The charts in `charts/`: their values, the generated documentation, and the output of helm.
//!
//! `values.yaml` is the only description of the values: [`readme`] and [`schema`] are generated from its comments.

pub mod helm;
pub mod readme;
pub mod schema;
pub mod values;

use std::path::{Path, PathBuf};

/// All charts of the repository.
pub const ALL: [&str; 2] = ["pawl", "pawl-demo"];

/// The repository's root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The folder of a chart.
pub fn folder(chart: &str) -> PathBuf {
    root().join("charts").join(chart)
}

/// Reads a file of the repository.
///
/// # Panics
/// If it does not exist.
pub fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
