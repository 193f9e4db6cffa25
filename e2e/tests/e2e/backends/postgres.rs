//! Tests of the `postgres` backend on real servers, in addition to the conformance suite.

mod cluster;
mod fixture;
mod heartbeats;
mod holds;
mod limits;
mod marks;
mod pause_start;
mod recovery;
mod sessions;
mod setup;
mod silent_connections;
mod tls;
