//! Tests of the demo's programs as processes, of its stores with real servers, and of its page in a browser.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test fails by panicking, also in its helpers"
)]

mod bank;
mod cli;
mod fences;
mod load;
mod pawl;
mod postgres;
mod race;
mod redis;
mod refusals;
mod stores;
mod support;
mod typed;

/// For `make test-all` alone.
mod test_all {
    mod demos;
    mod page;
}
