//! A test of listing keys on a distant server.

use pawl_e2e::{harness::DISTANT_ROUND_TRIP, server::proxy::TcpProxy};

use super::fixture::{spawn_backend_at, start_server};

#[tokio::test]
async fn a_page_with_many_holders_fits_into_a_call() {
    let server = start_server(&[]);
    let holder = spawn_backend_at(server.url());
    holder.hold_keys_with_own_heartbeats(56).await;

    let proxy = TcpProxy::start_with_delay(server.port(), DISTANT_ROUND_TRIP).await;
    let observer = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    observer.backend.check().await.unwrap();

    assert_eq!(observer.count_keys_in_time().await, 56);
}
