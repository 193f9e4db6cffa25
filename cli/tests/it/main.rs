//! Integration tests that run the `pawl` binary against real sidecars.
//!
//! The *wrapper* is the `pawl run` process, and the *command* is the program that it runs while it
//! holds the lock. The *guard* is the helper process between the two, which enforces the deadline.
//! *Leftovers* are the descendants of the command that remain when it has exited.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod cron;
mod descendants;
mod input;
mod loss;
mod nemesis;
mod once;
mod permits;
mod private_sidecar;
mod real_programs;
mod refusals;
mod run;
mod show;
mod signals;
mod support;
mod terminal;
