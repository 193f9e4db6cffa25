//! Scripted scenarios for a single slot.
//!
//! Each scenario tests a rule that depends on exact timing, which the random simulation in
//! `world.rs` would reach only by chance.

#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "test code")]

#[path = "slot/confirmed_releases.rs"]
mod confirmed_releases;
#[path = "slot/harness.rs"]
mod harness;
#[path = "slot/holds.rs"]
mod holds;
#[path = "slot/leases.rs"]
mod leases;
#[path = "slot/queue.rs"]
mod queue;
#[path = "slot/revocations.rs"]
mod revocations;
#[path = "slot/try_locks.rs"]
mod try_locks;
#[path = "slot/unknown_outcomes.rs"]
mod unknown_outcomes;
