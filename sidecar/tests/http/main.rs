//! Tests of the lock API. They start the real `pawl-sidecar` binary, and exchange raw bytes with it
//! over real sockets. Those that need a server or a foreign program are in
//! `e2e/tests/programs/sidecar/`.
//!
//! The golden files are in `tests/golden`. Run `make bless` to regenerate them.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

mod auth;
mod backend_flag;
mod body;
mod capacity;
mod check;
mod debug_log;
mod dev;
mod golden;
mod history;
mod idempotency;
mod invisible;
mod key;
mod leader;
mod lists;
mod metrics;
mod on_call;
mod once;
mod openapi;
mod owner_death;
mod ownership;
mod policy;
mod process;
mod protocol;
mod secrets;
mod slow_log;
mod stream;
mod verbs;
