//! Tests of listing keys on a distant server, and across a compaction.

use std::time::Duration;

use pawl_e2e::{
    harness::{DISTANT_ROUND_TRIP, wait_for},
    server::{
        kubernetes::{KubernetesOptions, KubernetesServer},
        proxy::TcpProxy,
    },
};
use pawl_lock::BackendError;

use super::fixture::{MIN_TTL, TestNamespace, attempt, shared_server};

#[tokio::test]
async fn a_cursor_from_before_a_compaction_is_refused() {
    let flags = ["--etcd-compaction-interval=2s", "--watch-cache=false"];
    let server = KubernetesServer::start_with(KubernetesOptions {
        flags: flags.map(String::from).into(),
        ..KubernetesOptions::default()
    });
    let sidecar = TestNamespace::new(&server).await.spawn_backend();
    sidecar.hold_keys(201).await;
    let cursor = sidecar.list_page("", None).await.unwrap().next_cursor;
    sidecar.expect_granted(&attempt(MIN_TTL)).await;

    let error = wait_for("the cursor's revision to be compacted")
        .every(Duration::from_millis(200))
        .until_ok(async || {
            let page = sidecar.list_page("", cursor.as_deref()).await;
            page.err().ok_or("it is still valid")
        })
        .await;

    assert_eq!(error.reason(), Some(BackendError::STALE_CURSOR), "{error}");
    assert!(sidecar.list_held("").await.contains_key("held/200"));
}

mod alone {
    use super::*;

    /// A TLS handshake for each heartbeat leaves little time to spare.
    #[tokio::test]
    async fn a_page_with_many_holders_fits_into_a_call() {
        let namespace = TestNamespace::new(shared_server()).await;
        let holder = namespace.spawn_backend();
        holder.hold_keys_with_own_heartbeats(56).await;

        let proxy = TcpProxy::start_with_delay(shared_server().port(), DISTANT_ROUND_TRIP).await;
        let observer = namespace.spawn_backend_at(&format!("https://127.0.0.1:{}", proxy.port()));
        observer.backend.check().await.unwrap();

        assert_eq!(observer.count_keys_in_time().await, 56);
    }
}
