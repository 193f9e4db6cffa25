//! Tests of listing keys with `SCAN`.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, wait_for},
    server::redis_cluster::RedisClusterSet,
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call, redis_spec},
    },
};
use pawl_lock::{BackendError, backend::ErrorCategory};

use super::fixture::{
    HEAD_KEY, KEY, attempt, documented_acl_rules, login, open_backend, open_backend_at,
    open_cluster_backend, start_server,
};

/// Follows the pages from `cursor` on, and returns the first error.
async fn finish_list(
    sidecar: &BackendHandle,
    mut cursor: Option<String>,
) -> Result<(), BackendError> {
    while cursor.is_some() {
        cursor = sidecar.list_page("", cursor.as_deref()).await?.next_cursor;
    }
    Ok(())
}

#[tokio::test]
async fn the_documented_user_lacks_only_scan_and_the_error_names_it() {
    let rules = documented_acl_rules("+eval");
    let server = start_server(&[&format!("user pawl on >hunter2 {rules}")]);
    let sidecar = open_backend(RedisConfig {
        credentials: login(Some("pawl"), "hunter2"),
        ..RedisConfig::new(server.url())
    });
    sidecar.expect_granted(&attempt()).await;

    let error = sidecar.list_page("", None).await.unwrap_err();
    assert_eq!(error.category(), ErrorCategory::Config);
    assert!(error.to_string().contains("permission +scan"), "{error}");

    let _: String = server.run(&["ACL", "SETUSER", "pawl", "+scan"]);
    assert!(sidecar.list_held("").await.contains_key(KEY));
}

#[tokio::test]
async fn a_list_writes_nothing_and_inspects_no_released_key() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    sidecar.expect_granted(&attempt()).await;
    let released = attempt().with_key("released");
    let token = sidecar.expect_granted(&released).await.token;
    sidecar.expect_released(&released, token).await;

    let observer = BackendHandle::new(open_backend_at(server.url()).backend);
    let writes = || ["set", "del", "zadd", "zrem"].map(|name| server.call_count(name));
    let before = writes();
    let page = observer.list_page("", None).await.unwrap();

    let names: Vec<_> = page.keys.iter().map(|it| it.key.as_str()).collect();
    assert_eq!(names, [KEY]);
    assert_eq!(writes(), before);
}

#[tokio::test]
async fn an_unreadable_key_is_listed_with_its_error_beside_the_others() {
    let server = start_server(&[]);
    let sidecar = SidecarProcess::start(&redis_spec(&server.url())).await;
    acquire(&sidecar, "held", "").await;
    let head = format!("pawl:{{e2e/{POLICY_NAME}|damaged}}");
    let () = server.run(&["SET", &head, "pawl9 something"]);

    let page = call(&sidecar, "GET", "/v1/keys/-", "").await;

    let keys = &page.body["keys"];
    let error = keys[0]["error"].as_str().unwrap();
    assert!(error.contains("unknown format"), "{keys}");
    assert_eq!(keys[1]["key"], "held");
}

/// The new process has another hash seed, so the cursor would skip keys.
#[tokio::test]
async fn a_cursor_from_before_a_restart_is_refused() {
    let server = start_server(&[]);
    let fill = "for i = 1, 5000 do redis.call('SET', 'other:' .. i, '') end";
    let () = server.run(&["EVAL", fill, "0"]);
    let sidecar = open_backend_at(server.url());
    let cursor = sidecar.list_page("", None).await.unwrap().next_cursor;
    finish_list(&sidecar, cursor.clone()).await.unwrap();

    server.restart();
    wait_for("the sidecar to reconnect")
        .until_ok(async || sidecar.list_page("", None).await)
        .await;

    let error = finish_list(&sidecar, cursor).await.unwrap_err();
    assert_eq!(error.reason(), Some(BackendError::STALE_CURSOR));
}

#[tokio::test]
async fn a_cluster_list_fails_if_a_slot_has_moved() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let sidecar = open_cluster_backend(RedisConfig::new(""), set.addresses());
    sidecar.acquire_until_granted(&attempt()).await;
    let cursor = sidecar.list_page("", None).await.unwrap().next_cursor;

    let (from, slot) = set.locate_key(HEAD_KEY);
    let to = (from + 1) % set.primaries().len();
    set.start_migration(slot, from, to);
    set.finish_migration(slot, from, to);

    let error = finish_list(&sidecar, cursor).await.unwrap_err();
    assert_eq!(error.reason(), Some(BackendError::STALE_CURSOR));
    assert!(sidecar.list_held("").await.contains_key(KEY));
}
