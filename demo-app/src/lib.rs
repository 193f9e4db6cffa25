//! The demo: a bank that loses money without a lock and keeps it with one.
//!
//! It shows the purpose of a lock on a familiar resource. [`bank`] is a service whose check ("is the balance
//! sufficient?") and write are two statements with a pause between them, so that two replicas really race. [`race`]
//! starts replicas and sidecars as processes, runs deductions concurrently in every lock mode, and checks the results.
//! [`load`] drives a running bank at a fixed rate. [`hold`] takes one lock and prints each step.
//!
//! # Invariants
//! - Money is whole units in an `i64`, and every sum is checked for overflow.
//! - Every write that the bank acknowledges is recorded in the store's ledger, in the same transaction.
//! - The race can fail: if a lock mode loses money, and if the unlocked mode does not, because then it proves nothing.
//!
//! # Must not depend on
//! Any other crate of Pawl. The demo uses Pawl only through the sidecar's HTTP API, as any application would. [`pawl`]
//! is its client, and also the example in the documentation.

pub mod bank;
pub mod cli;
pub mod clock;
pub mod error;
pub mod hold;
pub mod http;
pub mod load;
pub mod locks;
mod patience;
pub mod pawl;
pub mod race;
pub mod sidecar;
pub mod store;
pub mod supervisor;
pub mod units;
