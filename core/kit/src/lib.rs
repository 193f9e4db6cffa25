//! The parts that Pawl's daemons (sidecar, operator) share: the shell of `main`, the clock seam, configuration errors,
//! telemetry, the admin server, problem+json, listening, drain, TLS and secret files, directory watches, and a
//! watchdog.
//!
//! # Invariants
//! * No task is detached: each has an owner that waits for it ([`drain::Tasks`]). A function that needs a background
//!   task returns the future to its caller instead of spawning it.
//! * Everything is bounded: connections, bodies, files, queues.
//! * No secret is in a log line, an error text or a `Debug` output ([`secrets::Secret`]).
//! * Only [`clock`] reads a clock that lock decisions depend on.
//!
//! # Must not depend on
//! Kubernetes, lock backends and their drivers, clap. Of [`pawl_lock`] it uses only `Instant`.

pub mod admin;
pub mod cli;
pub mod clock;
pub mod config;
pub mod daemon;
pub mod drain;
pub mod listen;
pub mod metrics;
pub mod problem;
pub mod secrets;
pub mod telemetry;
pub mod tls;
pub mod watch;
pub mod watchdog;
