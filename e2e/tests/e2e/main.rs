//! Tests of several processes, in one program, because each one links the sidecar, the operator and their libraries.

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
mod nemesis;
mod operator;
mod race;
mod recipes;
mod sidecar;
