//! Tests of the `zookeeper` backend on real servers, with failing servers, network faults and
//! invalid configurations.

mod clocks;
mod config;
mod conformance;
mod fixture;
mod leases;
mod lists;
mod members;
mod nemesis;
mod on_call;
mod race;
mod recordings;
mod renewals;
mod sessions;
mod sidecars;
mod standbys;
mod state;
mod tls;
mod watches;
