//! Tests of the backend `kubernetes` on a real API server, in addition to the conformance suite.

pub(super) mod bench;
mod faults;
pub(crate) mod fixture;
mod load;
mod objects;
mod rights;
mod server;
mod tls;
