//! The servers of these tests, each with the `backend` field of a policy that uses it.

use pawl_e2e::server::{
    etcd::EtcdServer,
    redis::{RedisOptions, RedisServer},
};

pub(super) fn start_redis() -> (RedisServer, String) {
    let server = RedisServer::start(RedisOptions::default());
    let backend = format!("backend: {}", server.backend());
    (server, backend)
}

pub(super) fn start_etcd() -> (EtcdServer, String) {
    let server = EtcdServer::start();
    let backend = format!("backend: {}", server.backend());
    (server, backend)
}
