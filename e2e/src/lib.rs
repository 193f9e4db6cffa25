//! Tests of Pawl that need several processes, and their tools.
//!
//! * [`bank`]: the demo bank under load.
//! * [`chart`]: the charts' values, generated documentation and rendered objects.
//! * [`mod@conformance`]: the tests that every backend passes on a real server.
//! * [`harness`]: calls a backend directly, for the conformance suite and the tests of each
//!   backend.
//! * [`mod@nemesis`], [`history`]: workers under faults, and a check of what they observed.
//! * [`http`], [`sidecar`]: sidecars as processes, and an HTTP client for them.
//! * [`cluster`]: a one-node Kubernetes cluster on this machine.
//! * [`pages`]: reads examples from the documentation.
//! * [`programs`]: finds the programs that tests start.
//! * [`server`]: real servers on free loopback ports, which never outlive the test process.
//! * [`stalls`]: measures how long a busy machine keeps threads from running.
//!
//! This crate is not part of a release, so it may use any crate of the workspace.

#![allow(
    clippy::panic,
    clippy::missing_panics_doc,
    reason = "helpers of tests report failures by a panic"
)]

pub mod bank;
pub mod chart;
pub mod cluster;
pub mod conformance;
pub mod harness;
pub mod history;
pub mod nemesis;
pub mod pages;
pub mod samples;
pub mod server;
pub mod sidecar;
pub mod stalls;

pub use pawl_fixtures::{http, programs};
