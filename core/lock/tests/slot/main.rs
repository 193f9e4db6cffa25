//! Scripted scenarios for a single slot.
//!
//! Each scenario tests a rule that depends on exact timing, which the random simulation in
//! `tests/world` would reach only by chance. Citations such as "(rule: Retention)" refer to the
//! list in the documentation of `pawl_lock::slot`.

#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "test code")]

mod harness;
mod holds;
mod leases;
mod polls;
mod queue;
mod refusals;
mod revocations;
mod shared_leases;
mod try_locks;
mod unknown_outcomes;
