//! Runs the race of the demo on this backend.

use pawl_e2e::server::etcd::EtcdServer;

use crate::scenarios::race::assert_race_passes;

#[test]
fn it_passes() {
    let server = EtcdServer::start();
    let url = format!("etcd://127.0.0.1:{}", server.port());
    assert_race_passes(&url, "etcd");
}
