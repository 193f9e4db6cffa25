//! The set of policies that the engine serves.

pub(super) mod apply;
mod find;
