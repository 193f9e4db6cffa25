//! Tests of what is specific to one backend or its server, beyond the conformance suite.

mod bucket;
mod clocks;
mod etcd;
pub(crate) mod kubernetes;
mod postgres;
mod redis;
mod redlock;
pub(crate) mod zookeeper;
