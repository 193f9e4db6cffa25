//! Tests of the permissions that `docs/backends/redlock.md` gives.

use std::sync::Arc;

use pawl_backends::redlock::{RedlockBackend, RedlockConfig};
use pawl_e2e::{harness::BackendHandle, server::redis::RedisServer};
use pawl_kit::clock::Clock;

use super::fixture::start_old_nodes;
use crate::scenarios::confined_logins::assert_only_the_namespace_shop_can_lock;

#[tokio::test]
async fn a_login_can_be_confined_to_the_keys_of_one_namespace() {
    let confined = "~pawl:redlock:{NAMESPACE/*";
    assert!(include_str!("../../../../docs/backends/redlock.md").contains(confined));
    let keys = confined.replace("NAMESPACE", "shop");
    let nodes = start_old_nodes();
    for node in &nodes {
        let _: String = node.run(&["ACL", "SETUSER", "default", "resetkeys", &keys]);
    }

    assert_only_the_namespace_shop_can_lock(|scope| {
        let config = RedlockConfig::new(nodes.iter().map(RedisServer::url));
        let backend = RedlockBackend::new(config, scope, rand::random(), Clock::system());
        BackendHandle::spawn(Arc::new(backend.unwrap()))
    })
    .await;
}
