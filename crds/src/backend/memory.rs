//! `spec.backend.memory`: the sidecar's own memory.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Each sidecar's own memory. Intended for development and tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MemorySpec {}
