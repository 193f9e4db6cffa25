//! Integration tests that run the `pawl` binary against real sidecars.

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
