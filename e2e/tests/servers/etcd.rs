//! Tests of the `etcd` backend on real servers, with failing members, lost responses and invalid
//! logins.

mod auth_tokens;
mod call_counts;
mod clocks;
mod cluster;
mod config_errors;
mod confined_logins;
mod conformance;
mod fixture;
mod learner;
mod lists;
mod logins;
mod nemesis;
mod on_call;
mod race;
mod recordings;
mod records;
mod server;
mod sidecars;
mod silent_connections;
mod waiters;
