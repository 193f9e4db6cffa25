//! Tests of the backend `etcd` with members, answers and logins that fail, on real servers.

pub(super) mod bench;
mod cluster;
mod counts;
mod records;
mod refusals;
mod server;
mod tokens;
mod waiters;
