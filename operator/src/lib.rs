//! Pawl's operator: it injects the sidecar into pods, delivers LockPolicies to the sidecars, and writes the policies'
//! status.
//!
//! # Invariants
//! - Locks work without the operator: sidecars keep serving the policies that they have.
//! - It never reads Secrets.
//! - All replicas serve the webhook; only the leader writes ConfigMaps and status.

mod api;
pub mod certs;
pub mod check;
pub mod cli;
#[cfg(test)]
mod fixtures;
pub mod inject;
pub mod leader;
pub mod metrics;
pub mod policy;
pub mod run;
mod watch;
