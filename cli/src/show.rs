//! The options and the output formats of the subcommands that only show something.

use std::fmt::Display;

use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned, de::Error as _};
use serde_json::Value;

use crate::{error::CliError, print_stdout, sidecar::SidecarOptions};

/// The options that `who`, `list` and `status` share.
#[derive(Debug, clap::Args)]
pub(crate) struct ShowOptions {
    /// The output format: text, or json for the API's response
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    pub(crate) sidecar: SidecarOptions,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    Text,
    Json,
}

impl ShowOptions {
    pub(crate) fn print(&self, response: &Value, text: impl Display) -> Result<(), CliError> {
        match self.output {
            OutputFormat::Text => print_stdout(text),
            OutputFormat::Json => print_stdout(response),
        }
    }
}

/// A response, and the JSON from which it was parsed. That also has the members that this version
/// does not know, which the JSON output passes on.
#[derive(Serialize)]
#[serde(transparent)]
pub(crate) struct WithJson<T> {
    #[serde(skip)]
    pub(crate) body: T,
    pub(crate) json: Value,
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for WithJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let body = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(Self { body, json })
    }
}
