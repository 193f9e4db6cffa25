//! Tests of the `kubernetes` backend on a real API server.

mod clocks;
mod conformance;
mod faults;
mod fixture;
mod lists;
mod load;
mod nemesis;
mod objects;
mod on_call;
mod permissions;
mod recordings;
mod restarts;
mod server;
mod sidecars;
mod sweeps;
mod tls;
