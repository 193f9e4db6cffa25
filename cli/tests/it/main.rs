//! Integration tests that run the `pawl` binary against real sidecars.
//!
//! The *wrapper* is the `pawl run` process, and the *command* is the program that it runs while it
//! holds the lock. The *guard* is a helper process that kills the command's process group if the
//! wrapper cannot.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod cron;
mod input;
mod loss;
mod nemesis;
mod once;
mod run;
mod show;
mod support;
mod terminal;
