//! The real `pawl` against real sidecars.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod input;
mod loss;
mod nemesis;
mod run;
mod show;
mod support;
mod terminal;
