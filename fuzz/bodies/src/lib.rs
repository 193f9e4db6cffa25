//! Properties that must hold for any untrusted input, with one function for each kind of input.
//!
//! Each function panics if a property is violated. A panic in the code under test is a failure too.
//! The fuzz targets in `fuzz/` search for inputs that fail. `tests/seeds.rs` runs the same
//! functions on the seeds and on a few thousand mutations of them, so that `make test` catches
//! regressions without the fuzzer.
//!
//! # Must not depend on
//! An async runtime, sockets or clocks, because the same input must always give the same result.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "the functions report a failure by a panic"
)]

pub use {key::key, policy::policy, reply::reply, request::request, review::review};

mod key;
mod policy;
mod reply;
mod request;
mod review;
