//! Tests of listing keys on servers that are distant, or ignore the cursor.

use std::{fmt::Write as _, future::ready};

use pawl_e2e::{
    harness::DISTANT_ROUND_TRIP,
    server::{bucket::BucketServer, proxy::TcpProxy},
};
use pawl_lock::backend::ErrorCategory;

use super::{config, spawn_backend, stub::StubServer};

/// Returns a listing that is cut short after the objects with these numbers.
fn truncated_listing(numbers: std::ops::Range<usize>) -> String {
    let mut listing = "<ListBucketResult>".to_owned();
    for number in numbers {
        write!(
            listing,
            "<Contents><Key>pawl/team,jobs/{number:03}</Key><Size>1</Size>\
             <LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
        )
        .unwrap();
    }
    listing + "<NextContinuationToken>more</NextContinuationToken></ListBucketResult>"
}

/// Starts a server without objects, which responds to a listing's query with `list`.
async fn start_stub(list: fn(&str) -> String) -> StubServer {
    StubServer::start(move |request| {
        ready(match request.uri.query() {
            Some(query) if query.contains("list-type") => (200, list(query)),
            _ => (404, "<Code>NoSuchKey</Code>".to_owned()),
        })
    })
    .await
}

/// Azurite 3.36 is such a server.
#[tokio::test]
async fn a_server_that_ignores_the_cursor_fails_the_list() {
    let server = start_stub(|_| truncated_listing(0..100)).await;
    let sidecar = spawn_backend(config(server.port));
    let cursor = sidecar.list_page("", None).await.unwrap().next_cursor;

    let error = sidecar.list_page("", cursor.as_deref()).await.unwrap_err();

    assert_eq!(error.category(), ErrorCategory::Config);
    assert!(error.to_string().contains("ignores"), "{error}");
}

/// Azure may respond like this when a listing crosses a partition.
#[tokio::test]
async fn an_empty_response_with_a_successor_does_not_end_the_list() {
    let server = start_stub(|query| {
        let is_continued = query.contains("continuation-token");
        truncated_listing(0..usize::from(is_continued))
    })
    .await;

    let page = spawn_backend(config(server.port)).list_page("", None).await;

    assert!(page.unwrap().next_cursor.is_some());
}

mod alone {
    use super::*;

    #[tokio::test]
    async fn a_page_with_many_holders_fits_into_a_call() {
        for server in [BucketServer::minio(None), BucketServer::seaweed()] {
            let holder = spawn_backend(config(server.port()));
            holder.hold_keys_with_own_heartbeats(56).await;

            let proxy = TcpProxy::start_with_delay(server.port(), DISTANT_ROUND_TRIP).await;
            let observer = spawn_backend(config(proxy.port()));

            assert_eq!(observer.count_keys_in_time().await, 56);
        }
    }
}
