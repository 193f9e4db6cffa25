//! Tests of listing keys with `SCAN`.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::redis::{RedisConfig, scripts::SCAN};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, wait_for},
    server::redis_cluster::RedisClusterSet,
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call, redis_spec},
    },
};
use pawl_lock::{
    BackendError, KeyPrefix, backend::ErrorCategory, lease::LockMode, mark::MAX_OCCURRENCES,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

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

/// Gives each of 40 keys 100 shared holds.
async fn share_keys(sidecar: &BackendHandle) {
    for number in 0..40 {
        let shared = || attempt().with_mode(LockMode::Shared);
        let attempts = [(); 100].map(|()| shared().with_key(&number.to_string()));
        join_all(attempts.iter().map(|it| sidecar.expect_granted(it))).await;
    }
}

/// Forwards one connection, but refuses the scan's script for having no key.
async fn imitate_serverless(listener: TcpListener, server_address: String) {
    let (mut client, _) = listener.accept().await.unwrap();
    let mut server = TcpStream::connect(server_address).await.unwrap();
    let keyless = format!("{}\r\n$1\r\n0\r\n", SCAN.hash());

    loop {
        let (mut request, mut response) = (Vec::with_capacity(1 << 16), Vec::new());
        tokio::select! {
            Ok(1..) = client.read_buf(&mut request) => {}
            Ok(1..) = server.read_buf(&mut response) => {}
            else => return,
        }

        if String::from_utf8_lossy(&request).contains(&keyless) {
            response = b"-ERR Lua scripts without any input keys are not supported.\r\n".into();
            request.clear();
        }
        server.write_all(&request).await.unwrap();
        client.write_all(&response).await.unwrap();
    }
}

#[tokio::test]
async fn a_server_that_refuses_scripts_without_keys_is_explained() {
    let server = start_server(&[]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sidecar = open_backend_at(format!("redis://{}", listener.local_addr().unwrap()));

    let error = tokio::select! {
        page = sidecar.list_page("", None) => page.unwrap_err(),
        () = imitate_serverless(listener, server.address()) => panic!("the connection ended"),
    };

    assert_eq!(error.category(), ErrorCategory::Config, "{error}");
    assert!(error.to_string().contains("Serverless"), "{error}");
}

#[tokio::test]
async fn a_page_takes_two_calls() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    sidecar.hold_keys(1_000).await;
    let before = server.call_count("evalsha");

    assert_eq!(sidecar.list_held("").await.len(), 1_000);

    let calls = server.call_count("evalsha") - before;
    assert!(calls <= 10, "{calls}");
}

/// A script blocks the server, for a time that grows with the holders that it reads.
#[tokio::test]
async fn keys_with_many_holders_get_smaller_pages() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    share_keys(&sidecar).await;

    let mut cursor = None;
    loop {
        let page = sidecar.list_page("", cursor.as_deref()).await.unwrap();
        assert!(page.keys.len() <= 10, "{}", page.keys.len());
        cursor = page.next_cursor;
        if cursor.is_none() {
            break;
        }
    }

    let held = sidecar.list_held("").await;
    let holders = held.values().map(|state| state.holders.len());
    assert_eq!(Vec::from_iter(holders), [100; 40]);
}

/// That time also grows with the occurrences of the marks that it reads.
#[tokio::test]
async fn full_marks_get_smaller_pages() {
    const KEYS: usize = 300;
    let server = start_server(&[]);
    let entries = (0..MAX_OCCURRENCES).map(|number| format!("{number:032x} 9999999999999"));
    let mark = format!(
        "pawl1 1 1\nann\nmonday\n{}",
        Vec::from_iter(entries).join(" ")
    );
    for number in 0..KEYS {
        let name = HEAD_KEY.replace(KEY, &number.to_string()) + ":d";
        let () = server.run(&["SET", &name, &mark]);
    }
    let sidecar = open_backend_at(server.url());

    let page = sidecar
        .backend
        .list_marks(&KeyPrefix::default(), None)
        .await;

    assert!(page.unwrap().keys.len() <= 20);
    assert_eq!(sidecar.list_marks("").await.len(), KEYS);
}

/// `pawl` limits the size of a response.
#[tokio::test]
async fn a_sidecar_counts_each_holder_towards_the_size_of_its_page() {
    let server = start_server(&[]);
    let holder = open_backend_at(server.url());
    share_keys(&holder).await;
    let rename = "for _, name in ipairs(redis.call('KEYS', 'pawl:{faults/redis|?*')) do \
                  redis.call('RENAME', name, (string.gsub(name, 'faults/redis', ARGV[1]))) end";
    let () = server.run(&["EVAL", rename, "0", &format!("e2e/{POLICY_NAME}")]);
    let sidecar = SidecarProcess::start(&redis_spec(&server.url())).await;

    let page = call(&sidecar, "GET", "/v1/keys/-", "").await;

    let count = page.body["keys"].as_array().unwrap().len();
    assert!((1..=12).contains(&count), "{count}");
}

#[tokio::test]
async fn a_user_that_can_only_read_lists_keys() {
    let rules = "~pawl:* &pawl:* +@all -@write";
    let server = start_server(&[&format!("user reader on >hunter2 {rules}")]);
    let holder = open_backend_at(server.url());
    holder.expect_granted(&attempt()).await;
    let shared = attempt().with_key("shared").with_mode(LockMode::Shared);
    holder.expect_granted(&shared).await;

    let reader = open_backend(RedisConfig {
        credentials: login(Some("reader"), "hunter2"),
        ..RedisConfig::new(server.url())
    });

    let held = reader.list_held("").await;
    assert_eq!(Vec::from_iter(held.keys()), [KEY, "shared"]);
    assert!(!held[KEY].is_recovering);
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
    observer.list_held("").await;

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
    let () = server.run(&["ZADD", &head.replace("damaged", "foreign"), "0", "a"]);

    let page = call(&sidecar, "GET", "/v1/keys/-", "").await;

    let keys = &page.body["keys"];
    for unreadable in [&keys[0], &keys[1]] {
        let error = unreadable["error"].as_str().unwrap();
        assert!(error.contains("unknown format"), "{keys}");
    }
    assert_eq!(keys[2]["key"], "held");

    let () = server.run(&["SET", &format!("{head}:d"), "pawl9 something"]);
    let page = call(&sidecar, "GET", "/v1/marks/-", "").await;
    let error = page.body["keys"][0]["error"].as_str().unwrap();
    assert!(error.contains("unknown format"), "{page:?}");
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

/// The key's new node has it, but lets no script read it yet.
#[tokio::test]
async fn a_cluster_list_says_that_it_has_met_a_migrating_key() {
    let set = RedisClusterSet::start(Duration::from_mins(1));
    let sidecar = open_cluster_backend(RedisConfig::new(""), set.addresses());
    sidecar.acquire_until_granted(&attempt()).await;

    let (from, slot) = set.locate_key(HEAD_KEY);
    let to = (from + 1) % set.primaries().len();
    set.start_migration(slot, from, to);
    let target = &set.primaries()[to];
    let (host, port) = (target.host().to_string(), target.port().to_string());
    let _: String = set.primaries()[from].run(&["MIGRATE", &host, &port, HEAD_KEY, "0", "5000"]);

    let list = async {
        let first_page = sidecar.list_page("", None).await?;
        finish_list(&sidecar, first_page.next_cursor).await
    };
    let error = list.await.unwrap_err();

    assert_eq!(error.category(), ErrorCategory::Unavailable, "{error}");
    assert!(error.to_string().contains("is migrating"), "{error}");
}
