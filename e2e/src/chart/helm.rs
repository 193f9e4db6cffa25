//! Runs the `helm` program.

use std::{ffi::OsStr, process::Command};

use serde_json::Value;
use tempfile::TempDir;

use super::chart_dir;
use crate::programs;

/// Runs `helm` in isolation from the machine's Helm and Kubernetes configuration.
#[derive(Debug)]
pub struct Helm {
    home: TempDir,
}

impl Default for Helm {
    fn default() -> Self {
        Self::new()
    }
}

impl Helm {
    /// Creates a temporary directory for Helm's cache, configuration and data.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn new() -> Self {
        let home = TempDir::with_prefix("pawl-helm-").expect("the directory can be created");
        Self { home }
    }

    /// Runs `helm` and returns its standard output.
    ///
    /// # Errors
    /// If `helm` fails. The error is its standard error followed by its standard output.
    ///
    /// # Panics
    /// If `helm` is not installed. The message names the command that installs it.
    pub fn run(
        &self,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<String, String> {
        let helm = programs::find("helm").expect("helm is missing: make needs");
        let output = Command::new(&helm)
            .args(arguments)
            .env("HELM_CACHE_HOME", self.home.path())
            .env("HELM_CONFIG_HOME", self.home.path())
            .env("HELM_DATA_HOME", self.home.path())
            .env_remove("KUBECONFIG")
            .output()
            .unwrap_or_else(|error| panic!("{}: {error}", helm.display()));

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr) + &text(&output.stdout))
        }
    }

    /// Renders one of the repository's charts for Kubernetes 1.34 with `helm template`. The release
    /// is named after the chart.
    ///
    /// Some versions of Helm write an empty line at the end of each document, which is removed.
    ///
    /// # Errors
    /// See [`Self::run`].
    pub fn template(&self, chart: &str, arguments: &[&str]) -> Result<String, String> {
        let path = chart_dir(chart).display().to_string();
        let namespace = if chart == "pawl" {
            "pawl-system"
        } else {
            "bank"
        };
        let fixed = ["template", chart, &path, "--namespace", namespace];
        let version = ["--kube-version", "1.34.0"];

        let rendered = self.run(fixed.iter().chain(&version).chain(arguments))?;
        Ok(rendered.replace("\n\n---\n", "\n---\n"))
    }

    /// Renders a chart, and returns the Kubernetes objects in the output.
    ///
    /// # Panics
    /// If `helm` fails.
    pub fn objects(&self, chart: &str, arguments: &[&str]) -> Vec<Value> {
        let text = self.template(chart, arguments);
        parse_documents(&text.unwrap_or_else(|error| panic!("{chart}: {error}")))
    }
}

/// Parses a YAML stream, and returns its non-empty documents.
///
/// # Panics
/// If `text` is not valid YAML, or repeats a key.
pub fn parse_documents(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(text).expect("valid YAML")
}
