//! Tests of the store that need no server.

use std::path::Path;

use pawl_demo::store::StoreError;
use pawl_fixtures::demo::sqlite_store;
use pawl_fixtures::demo::store_checks::{check_store, open_store};

#[tokio::test]
async fn sqlite_passes_the_store_checks() {
    let dir = tempfile::tempdir().unwrap();
    check_store(&sqlite_store(dir.path())).await;
}

#[tokio::test]
async fn an_unavailable_store_is_reported_without_its_password() {
    for url in [
        "postgres://ann:hidden@127.0.0.1:1/bank",
        "postgres://ann:hidden@[bad/bank",
        "mysql://ann:hidden@h/b",
    ] {
        let error = open_store(url, None).await.err().unwrap();
        let message = format!("{error} {error:?}");
        assert!(!message.contains("hidden"), "{message}");
        match error {
            StoreError::Unreachable(_) if url.contains("127") => {}
            StoreError::InvalidUrl if !url.contains("127") => {}
            other => panic!("{url}: {other}"),
        }
    }

    let missing = Some(Path::new("/nowhere/none.pem"));
    let error = open_store("postgres://ann@127.0.0.1:1/bank", missing)
        .await
        .err();
    assert!(matches!(error, Some(StoreError::CaFile(_))), "{error:?}");
}
