//! Tests the role that `docs/backends/etcd.md` gives to the sidecars of one namespace.

use std::sync::Arc;

use pawl_backends::etcd::EtcdConfig;
use pawl_kit::clock::Clock;

use super::fixture::{enable_auth_for, login, spawn_backend, start_server};
use crate::scenarios::confined_logins::assert_only_the_namespace_shop_can_lock;

#[tokio::test]
async fn a_login_can_be_confined_to_the_keys_of_one_namespace() {
    let server = start_server(&[]);
    enable_auth_for(&server, "shop/").await;

    assert_only_the_namespace_shop_can_lock(|scope| {
        spawn_backend(EtcdConfig {
            login: Arc::new(|| Ok(Some(login("app", "a")))),
            ..EtcdConfig::new(vec![server.url()], scope, Clock::system())
        })
    })
    .await;
}
