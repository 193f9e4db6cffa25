//! Scripted scenarios for a single slot.
//!
//! Each scenario tests a rule that depends on exact timing, which the random simulation in
//! `world.rs` would reach only by chance.

#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "test code")]

mod confirmed_releases;
mod harness;
mod holds;
mod leases;
mod queue;
mod revocations;
mod try_locks;
mod unknown_outcomes;
