//! Distributed locks through the [Pawl](https://github.com/pawl-dev/pawl) sidecar, for tokio.
//!
//! ```no_run
//! # use std::time::Duration;
//! # async fn write(token: u64) {}
//! # async fn example() -> Result<(), pawl_client::Error> {
//! let locks = pawl_client::Client::from_env()?;
//!
//! let lease = locks.lock("account/42").wait(Duration::from_secs(5)).await?;
//! tokio::select! {
//!     biased;
//!     _ = lease.lost() => {}
//!     () = write(lease.token()) => {}
//! }
//! // This fails if the lock was lost before the work ended.
//! lease.release().await?;
//! # Ok(()) }
//! ```
//!
//! A [`Client`] has four operations:
//!
//! - [`lock`](Client::lock) waits for a key, and returns a [`Lease`].
//! - [`try_lock`](Client::try_lock) returns a lease, or `None` if somebody holds the key.
//! - [`once`](Client::once) runs a job unless it is already done.
//! - [`lead`](Client::lead) campaigns for a key, and runs a function in each term.
//!
//! [`holder`](Client::holder) asks who holds a key. [`testing`] has a test double, which needs no
//! sidecar.
//!
//! # Guarantees
//! Each lease is one connection to the sidecar, which renews the lease while that connection is
//! open and frees the key when the process dies.
//!
//! - The loss of a lease is signalled before its deadline, on a clock that keeps running while the
//!   machine is suspended. A reported loss is final.
//! - The client does not free the key while a [`Lease`] exists that has not been released, even
//!   after a loss.
//! - A lease id can release its lock, so it never appears in a log, an error or `Debug` output.
//!
//! **Work that ignores the signal can overlap with the next holder, and only the
//! [fencing token](Lease::token) stops it.** The same is true of a process that is paused.
//!
//! # Requirements
//! The crate runs on Unix, in a tokio runtime with I/O and timers enabled. It depends on no other
//! crate of Pawl, and reaches the sidecar only through its HTTP API.

mod acquire;
mod background;
mod client;
mod clock;
mod error;
mod http;
mod lease;
pub mod operation;
mod process;
mod request;
pub mod testing;
mod transport;

pub use client::{Client, ClientBuilder};
pub use error::{Error, Holder, Lost, RunError};
pub use lease::Lease;
pub use operation::{Acquire, OnceOutcome};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
