//! Integration tests of the demo. They run its commands as processes, its stores against real
//! servers, and its web page in a browser.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test fails by panicking, also in its helpers"
)]

mod bank;
mod cli;
mod demos;
mod fences;
mod load;
mod page;
mod pawl;
mod postgres;
mod race;
mod redis;
mod refusals;
mod stores;
mod support;
mod typed;
