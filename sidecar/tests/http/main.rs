//! Tests of the lock API. They start the real `pawl-sidecar` binary, and exchange raw bytes with it
//! over real sockets.
//!
//! The golden files are in `tests/golden`. Run `make bless` to regenerate them.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

mod auth;
mod body;
mod capacity;
mod debug_log;
mod examples;
mod golden;
mod idempotency;
mod key;
mod metrics;
mod once;
mod openapi;
mod owner_death;
mod ownership;
mod policy;
mod process;
mod protocol;
mod raw;
mod secrets;
mod sidecar;
mod stream;
mod verbs;
