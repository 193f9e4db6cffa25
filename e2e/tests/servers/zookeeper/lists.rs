//! A test of listing keys whose shards take several pages.

use futures::{StreamExt as _, stream};
use pawl_e2e::harness::acquire_request;

use super::fixture::{shared_server, spawn_backend_at, unique_scope};

#[tokio::test]
async fn a_large_shard_is_listed_in_bounded_pages_with_each_key_once() {
    let sidecar = spawn_backend_at(shared_server().port(), &unique_scope());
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
}
