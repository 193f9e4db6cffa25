//! Pawl's sidecar: serves distributed locks to the application next to it, over HTTP on the
//! loopback interface.
//!
//! [`policy`] reads a directory of `LockPolicy` files and passes them to the [`engine`], which
//! drives the slots of `pawl_lock` against the backends of [`pawl_backends`]. [`api`] serves
//! applications over HTTP, on the connections that [`transport`] provides.
//!
//! # Invariants
//! * The engine runs on one thread. Its state is in an `Rc<RefCell>` that is never borrowed across
//!   an await.
//! * [`engine`] knows nothing about HTTP or files, and backends know nothing about `LockPolicy`.
//!   Only [`policy`] deals with both files and backends.
//! * An invalid configuration makes the process exit with code 64 before it binds any address. An
//!   invalid policy file is reported in the log, in a metric and in `/status`, and the process
//!   keeps running.
//! * Only the `kubernetes` backend talks to an API server. With any other backend, the sidecar runs
//!   without a cluster.

pub mod api;
pub mod check;
pub mod cli;
pub mod copy_cli;
pub mod engine;
pub mod file_access;
pub mod metrics;
mod pod;
pub mod policy;
mod private;
pub mod probe;
pub mod run;
pub mod token;
pub mod transport;
