//! Tests the backend `zookeeper` with real servers while a server, the network or the configuration is at fault.

mod bench;
mod config;
pub(crate) mod fixture;
mod leases;
mod members;
mod renewals;
mod sessions;
mod state;
mod tls;
