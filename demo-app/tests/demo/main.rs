//! Integration tests of the demo. They run its commands as processes. Those that need a server
//! or a browser are in `e2e/tests/programs/demo/`.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test fails by panicking, also in its helpers"
)]

mod bank;
mod cli;
mod curl_requests;
mod invalid_requests;
mod load;
mod lock_errors;
mod overview;
mod race;
mod stores;
