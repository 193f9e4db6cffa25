//! Infrastructure shared by Pawl's daemons, the sidecar and the operator: the skeleton of `main`,
//! command-line parsing, configuration errors, the clock, logs, traces and metrics, the admin
//! server, problem+json responses, TCP listeners, graceful shutdown, TLS, secret files, directory
//! watching, a watchdog and the handling of panics.
//!
//! # Invariants
//! * No task is detached: each has an owner that waits for it ([`drain::TaskSet`]). A function that
//!   needs a background task returns the future to its caller instead of spawning it.
//! * Logging never blocks ([`telemetry`]).
//! * Connections, bodies, files and queues are all bounded.
//! * Secrets never appear in a log line, an error message or `Debug` output ([`secrets::Secret`]).
//! * Lock decisions take the time from [`clock`] and from nowhere else.
//!
//! # Must not depend on
//! Kubernetes clients, lock backends or their drivers. Of [`pawl_lock`], this crate uses only
//! `Instant` and the `invisible` module.

pub mod admin;
pub mod body;
pub mod cli;
pub mod clock;
pub mod config;
pub mod connections;
pub mod crash;
pub mod daemon;
pub mod drain;
pub mod listen;
pub mod metrics;
pub mod problem;
pub mod secrets;
pub mod telemetry;
pub mod text;
pub mod tls;
pub mod watch;
pub mod watchdog;
