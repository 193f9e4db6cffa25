//! Tests that are specific to one backend or its server, in addition to the conformance suite.

mod bucket;
mod clocks;
mod etcd;
pub(crate) mod kubernetes;
mod postgres;
mod redis;
mod redlock;
pub(crate) mod zookeeper;
