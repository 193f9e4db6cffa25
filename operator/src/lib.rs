//! Pawl's Kubernetes operator. It injects the sidecar into pods, delivers LockPolicies to the
//! sidecars, and writes each policy's status.
//!
//! # Invariants
//! - Locks work without the operator: sidecars keep serving the policies that they already have.
//! - The operator never reads Secrets.
//! - Every replica serves the webhook, but only the leader writes ConfigMaps, statuses and labels.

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
mod response;
pub mod run;
mod watch;
