//! Tests of the `redis` backend on real servers, mostly with injected faults. Tests that depend on
//! the deadline of a slot use sidecar processes.

mod breaks;
mod call_counts;
mod cluster;
mod commands;
mod conformance;
mod connections;
mod errors;
pub(crate) mod fixture;
mod floors;
mod formats;
mod hints;
mod independent_servers;
mod lists;
pub(crate) mod maintenance;
mod marks;
mod memory;
mod moved_url;
mod nemesis;
pub(crate) mod on_call;
mod queue_entries;
mod race;
pub(crate) mod recordings;
mod recovery;
mod reference;
mod refused_writes;
mod replicas;
mod scripts;
mod security;
mod sentinel;
mod sidecars;
mod silent_connections;
mod socket;
mod state;
mod tokens;
mod wait_replicas;
