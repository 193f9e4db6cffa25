//! The demo: a bank that loses money without a lock, and keeps it with one.
//!
//! It uses a familiar resource to show why locks are needed. There are five commands:
//! - [`bank`] is a service that checks a balance, pauses, and then writes the new balance. The
//!   check and the write are separate statements, so two replicas really do race.
//! - [`race`] starts replicas and sidecars as child processes, runs concurrent deductions in every
//!   lock mode, and checks the results.
//! - [`cards`] compares four ways to protect an account during a call to a slow card network.
//! - [`load`] sends requests to a running bank at a fixed rate.
//! - [`hold`] acquires one lock and prints each step.
//!
//! # Invariants
//! - Money is counted in whole units in an `i64`, and every sum is checked for overflow.
//! - Every deduction that the bank acknowledges is recorded in the store's ledger, in the same
//!   transaction.
//! - The race fails if money is lost under a lock. It also fails if no money is lost without a
//!   lock, because such a run proves nothing.
//!
//! # Must not depend on
//! Any Pawl crate but `pawl-client`. The demo uses Pawl only through that library and the sidecar's
//! HTTP API, as any application would.

#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod bank;
pub mod cards;
mod chart;
pub mod cli;
pub mod clock;
pub mod error;
pub mod hold;
pub mod http;
pub mod load;
pub mod locks;
mod output;
pub mod race;
mod retry;
pub mod sidecar;
pub mod store;
pub mod supervisor;
pub mod units;
