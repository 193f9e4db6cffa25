//! Integration tests that run the `pawl` binary against real sidecars. Those that need a server
//! or a foreign program are in `e2e/tests/programs/run/`.
//!
//! The *wrapper* is the `pawl run` process, and the *command* is the program that it runs while it
//! holds the lock. The *guard* is the helper process between the two, which enforces the deadline.
//! *Leftovers* are the descendants of the command that remain when it has exited.

// They read `/proc`, and use the tools of GNU and util-linux.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod descendants;
mod forget;
mod input;
mod limits;
mod lists;
mod loss;
mod once;
mod permits;
mod plugin;
mod refusals;
mod run;
mod show;
mod standby;
mod status;
mod steps;
