//! Tests of the lock API. They start the real `pawl-sidecar` binary, and exchange raw bytes with it
//! over real sockets.
//!
//! The golden files are in `tests/golden`. Run `make bless` to regenerate them.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

mod auth;
mod backend_flag;
mod body;
mod capacity;
mod debug_log;
mod dev;
mod examples;
mod golden;
mod idempotency;
mod key;
mod metrics;
mod on_call;
mod once;
mod openapi;
mod owner_death;
mod ownership;
mod policy;
mod private;
mod process;
mod protocol;
mod raw;
mod redis;
mod secrets;
mod sidecar;
mod stream;
mod verbs;
