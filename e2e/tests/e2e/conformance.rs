//! The conformance suite, see [`mod@pawl_e2e::conformance`], on each backend.

mod etcd;
mod memory;
mod postgres;
mod redis;
mod redlock;

mod test_all {
    mod bucket;
    mod kubernetes;
    mod zookeeper;
}
