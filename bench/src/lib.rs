//! Benchmarks that compare Pawl with other lock clients, in one run on one machine.
//!
//! Absolute times mean little on a shared machine. Each time is therefore reported as a ratio to a
//! reference client, and the two are measured in alternating rounds. Costs that can be counted
//! (server commands, traffic, resident bytes) are counted instead. The unit of work is a
//! *cycle*: one acquire and its release.
//!
//! [`table`] defines the result rows and their targets, and each of the [`cases`] measures some of
//! those rows. [`quick`] measures the counts that CI checks.

mod api_client;
pub mod bench;
pub mod cases;
mod charts;
mod compare;
mod cycles;
pub mod delay;
mod metrics;
mod peers;
pub mod quick;
pub mod results;
pub mod table;
#[cfg_attr(not(target_os = "linux"), path = "timer/unsupported.rs")]
mod timer;
mod wire;

/// Any error in a benchmark. It aborts the current case and is printed.
pub type Error = Box<dyn std::error::Error + Send + Sync>;
