//! A short test of `pawl` and the sidecar that runs on Linux and on macOS. The other tests of
//! `pawl` are thorough, but need `/proc` and GNU's tools.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod portable;
mod support;
