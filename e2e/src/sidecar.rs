//! Sidecars as child processes, and the requests that their tests share.

pub mod requests;

pub use pawl_fixtures::sidecar::{POLICY_NAME, SidecarProcess};
