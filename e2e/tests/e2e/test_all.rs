//! Further servers and their set-ups, for `make test-all` alone: `make test` skips each module with this name.

mod bucket;
mod clocks;
mod dashboards;
mod etcd;
pub(crate) mod kubernetes;
mod postgres;
mod recipes;
mod redis;
mod redlock;
pub(crate) mod zookeeper;
