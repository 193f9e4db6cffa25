//! Tests of the `zookeeper` backend on real servers, with failing servers, network faults and
//! invalid configurations.

mod config;
pub(crate) mod fixture;
mod leases;
mod members;
mod renewals;
mod sessions;
mod state;
mod tls;
