//! Integration tests of the demo. They run its commands as processes, its stores against real
//! servers, and its web page in a browser.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test fails by panicking, also in its helpers"
)]

mod bank;
mod cli;
mod curl_requests;
mod demos;
mod fences;
mod invalid_requests;
mod load;
mod lock_errors;
mod page;
mod postgres;
mod race;
mod redis;
mod stores;
mod support;
