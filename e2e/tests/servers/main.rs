//! Tests of each backend on its real server. Each server has one module, with its conformance,
//! failover, permit and nemesis tests, which `make test SERVER=NAME` runs.
//!
//! Plain `make test` runs the modules named `essential`, which have the core of the conformance
//! suite and the most important failure of each server, and the nemesis tests that are not ignored.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test program"
)]

#[macro_use]
mod scenarios;

mod bucket;
mod etcd;
mod kubernetes;
mod memory;
mod postgres;
mod redis;
mod redlock;
mod zookeeper;
