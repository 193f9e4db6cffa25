//! Tests of the `etcd` backend on real servers, with failing members, lost responses and invalid
//! logins.

mod auth_tokens;
mod call_counts;
mod cluster;
mod config_errors;
pub(crate) mod fixture;
mod records;
mod server;
mod waiters;
