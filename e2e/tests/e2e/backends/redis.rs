//! Faults of a Redis server, as the backend `redis` alone shows them, on real servers. Those that need a slot's deadline are
//! tried on whole sidecars.

mod bench;
mod cluster;
mod commands;
mod confirmation;
mod connections;
mod counts;
mod errors;
mod formats;
mod memory;
mod places;
mod reference;
mod replicas;
mod scripts;
mod security;
mod sentinel;
mod silence;
mod socket;
mod state;
