//! Tests of the `kubernetes` backend on a real API server, in addition to the conformance suite.

mod faults;
pub(crate) mod fixture;
mod load;
mod objects;
mod permissions;
mod server;
mod sweeps;
mod tls;
