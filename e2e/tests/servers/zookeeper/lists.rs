//! A test of listing keys whose shards take several pages.

use futures::{StreamExt as _, stream};
use pawl_e2e::{
    harness::{DISTANT_ROUND_TRIP, acquire_request},
    server::proxy::TcpProxy,
};

use super::fixture::{shared_server, spawn_backend_at, unique_scope};

#[tokio::test]
async fn a_large_shard_is_listed_in_bounded_pages_with_each_key_once() {
    let scope = unique_scope();
    let sidecar = spawn_backend_at(shared_server().port(), &scope);
    let names: Vec<_> = (0..8_500).map(|number| format!("{number:04}")).collect();
    stream::iter(&names)
        .for_each_concurrent(64, async |name| {
            sidecar.acquire_until_granted(&acquire_request(name)).await;
        })
        .await;

    let mut listed = Vec::new();
    let mut cursor = None;
    loop {
        let page = sidecar.list_page("", cursor.as_deref()).await.unwrap();
        assert!(page.keys.len() <= 500, "{}", page.keys.len());
        listed.extend(page.keys.iter().map(|it| it.key.to_string()));
        cursor = page.next_cursor;
        if cursor.is_none() {
            break;
        }
    }

    listed.sort();
    assert!(listed == names, "{} keys were listed", listed.len());

    let proxy = TcpProxy::start_with_delay(shared_server().port(), DISTANT_ROUND_TRIP).await;
    let observer = spawn_backend_at(proxy.port(), &scope);
    observer.backend.check().await.unwrap();
    assert!(observer.list_page_in_time(None).await.keys.len() > 400);
}
