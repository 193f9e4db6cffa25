//! Scripted scenarios for a single slot.
//!
//! Each scenario tests a rule that depends on exact timing, which the random simulation in
//! `world.rs` would reach only by chance.

#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "test code")]

#[path = "slot/endings.rs"]
mod endings;
#[path = "slot/holds.rs"]
mod holds;
#[path = "slot/leases.rs"]
mod leases;
#[path = "slot/queue.rs"]
mod queue;
#[path = "slot/releases.rs"]
mod releases;
#[path = "slot/story.rs"]
mod story;
#[path = "slot/tries.rs"]
mod tries;
#[path = "slot/unknown.rs"]
mod unknown;
