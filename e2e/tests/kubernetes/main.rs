//! Tests of the charts and the operator, which need helm and a Kubernetes API server, but no
//! kubelet.
//!
//! `make test` runs all that are not ignored. The tests with real pods are in `cluster`, and those
//! of the backend `kubernetes` in `servers`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test program"
)]

mod charts;
mod operator;
