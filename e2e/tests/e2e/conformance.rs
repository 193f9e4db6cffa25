//! Runs the [conformance suite](mod@pawl_e2e::conformance) on each backend.

mod bucket;
mod etcd;
mod kubernetes;
mod memory;
mod postgres;
mod redis;
mod redlock;
mod zookeeper;
