//! End-to-end tests that run several processes.
//!
//! They share one test binary, because each separate binary would have to link the sidecar, the
//! operator and their dependencies again.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test program"
)]

mod backends;
mod charts;
mod conformance;
mod dashboards;
mod flags;
mod guard;
mod nemesis;
mod operator;
mod race;
mod sidecar;
