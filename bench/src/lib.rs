//! Benchmarks of Pawl against other lock clients, in one run on one machine.
//!
//! Absolute times mean little on a shared machine. So each time is a ratio to a reference that is measured alternately
//! with it, and costs that can be counted (commands at the server, instructions, resident bytes) are counted.
//!
//! [`table`] has the rows with their bounds, and each of the [`cases`] measures some of them. [`quick`] has the counts that CI checks.

pub mod bench;
mod by_hand;
mod caller;
pub mod callgrind;
pub mod cases;
mod cycles;
pub mod delay;
mod load;
mod peers;
pub mod quick;
pub mod results;
pub mod table;
mod timer;
mod wire;

/// The error of a benchmark. It is printed, and ends its case.
pub type Error = Box<dyn std::error::Error + Send + Sync>;
