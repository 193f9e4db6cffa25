//! The backend `postgres` on real servers, beyond what the conformance suite asks of every backend. The ids are those of
//! the fault table of the tests.

mod cluster;
mod heartbeats;
mod helpers;
mod holds;
mod limits;
mod recovery;
mod sessions;
mod setup;
mod silence;
mod tls;
