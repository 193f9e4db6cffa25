//! The sidecar of Pawl: distributed locks for the application beside it, over HTTP on the loopback interface.
//!
//! [`policy`] reads a directory of `LockPolicy` files and gives them to the [`engine`], which drives the slots of
//! `pawl_lock` with the backends of [`pawl_backends`]. [`api`] serves applications over HTTP, on the connections of [`transport`].
//!
//! # Invariants
//! * One thread: the engine's state is in an `Rc<RefCell>` that is never borrowed across an await.
//! * [`engine`] knows no HTTP and no files; a backend knows no `LockPolicy`; [`policy`]
//!   alone knows both files and backends.
//! * Configuration that cannot work ends the process with exit code 64 before any address is bound. A policy that
//!   cannot work is reported in log, metric and `/status`, and the process goes on.
//! * Only the backend `kubernetes` talks to an API server: with any other, the sidecar runs without a cluster.

pub mod api;
pub mod audience;
pub mod check;
pub mod cli;
pub mod copy_cli;
pub mod engine;
pub mod metrics;
pub mod policy;
pub mod probe;
pub mod run;
pub mod token;
pub mod transport;
