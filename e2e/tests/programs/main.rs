//! Tests of Pawl's programs with real neighbours: a server behind them, and terminals, browsers,
//! generated clients and other programs around them.
//!
//! `make test` runs all that are not ignored. What is specific to one server is in `servers`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test program"
)]

mod alerts;
mod dashboards;
mod demo;
mod flags;
mod guard;
mod run;
mod sidecar;
