//! `spec.purpose`: why the application takes locks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What is at stake if a lock ever has two holders.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum Purpose {
    /// A second holder only causes work to be done twice.
    #[default]
    Efficiency,
    /// A second holder can corrupt data.
    Correctness,
}
