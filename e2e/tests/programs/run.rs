//! Tests of `pawl run` with servers, terminals, wrong clocks and the programs that it wraps.
//! `cli/tests/it/main.rs` explains the terms.

mod backend_urls;
mod cron;
mod descendants;
mod forwarders;
mod loss;
mod nemesis;
mod nesting;
mod once;
mod private_sidecar;
mod real_programs;
mod recipes;
mod refusals;
mod servers;
mod show;
mod signals;
mod steps;
mod terminal;
