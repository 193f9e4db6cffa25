//! The lock API over real sockets, byte by byte, against the program itself.
//!
//! Golden bodies are in `tests/golden`; `make bless` regenerates them.

#![allow(clippy::unwrap_used, clippy::panic, reason = "all of it is test")]

mod body;
mod capacity;
mod examples;
mod golden;
mod idempotency;
mod key;
mod metrics;
mod openapi;
mod owner;
mod ownership;
mod policy;
mod process;
mod protocol;
mod raw;
mod sidecar;
mod stream;
mod token;
mod verbs;
