//! Tests of Unix sockets, and of how long a key's last token is kept.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::sidecar::SidecarProcess;
use pawl_lock::{Ttl, backend::AcquireRequest, lease::LockMode};
use serde_json::json;
use tempfile::TempDir;

use super::fixture::{ENTRIES_KEY, HEAD_KEY, attempt, open_backend, open_backend_at, start_server};

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test]
async fn a_unix_socket_works() {
    let dir = TempDir::new().unwrap();
    let socket = dir.path().join("redis.sock").display().to_string();
    let server = start_server(&[&format!("unixsocket {socket}"), "unixsocketperm 700"]);
    let a = open_backend_at(format!("unix://{socket}?db=3"));
    assert_eq!(a.backend.check().await.unwrap(), []);

    let hold = attempt();
    let granted = a.expect_granted(&hold).await;
    let keyspace: String = server.run(&["INFO", "keyspace"]);
    assert!(
        keyspace.contains("db3:") && !keyspace.contains("db0:"),
        "{keyspace}"
    );
    a.expect_released(&hold, granted.token).await;

    // The backend reconnects after its connection was closed.
    server.kill_clients();
    a.expect_granted(&attempt()).await;

    let missing = format!("unix://{socket}.missing");
    let error = open_backend_at(missing).backend.check().await.unwrap_err();
    assert!(error.to_string().contains("redis.sock.missing"), "{error}");
}

/// The policy's `keepTokens` sets the expiry of a head whose token is too far ahead for a floor.
#[tokio::test]
async fn the_policy_sets_how_long_tokens_are_kept() {
    let dir = TempDir::new().unwrap();
    let socket = dir.path().join("redis.sock").display().to_string();
    let server = start_server(&[&format!("unixsocket {socket}")]);
    let url = format!("unix://{socket}");
    let spec = json!({
        "purpose": "Efficiency",
        "backend": {"redis": {"url": url, "keepTokens": "3h"}},
    });

    let (seconds, _micros): (u64, u64) = server.run(&["TIME"]);
    let head = format!("pawl1 {} -", (seconds + 600) * 1_000);
    let _: String = server.run(&["SET", "pawl:{e2e/test|k}", &head]);

    let sidecar = SidecarProcess::start(&spec).await;
    let mut connection = sidecar.connect().await.unwrap();
    connection
        .acquire(&SidecarProcess::lock_path("k"), "{}")
        .await
        .unwrap();

    let remaining: u64 = server.run(&["PTTL", "pawl:{e2e/test|k}"]);
    let remaining = Duration::from_millis(remaining);
    assert!(
        remaining > 3 * HOUR && remaining <= 3 * HOUR + Duration::from_mins(10),
        "{remaining:?}"
    );
}

/// The shortest allowed `keepTokens` also applies to shared holds, and is longer than the longest
/// ttl.
#[tokio::test]
async fn the_shortest_keep_tokens_outlasts_a_hold() {
    let server = start_server(&[]);
    let mut config = RedisConfig::new(server.url());
    config.keep_tokens = 2 * HOUR;
    let shared = |ttl| AcquireRequest {
        mode: LockMode::Shared,
        ttl,
        ..attempt()
    };

    open_backend_at(server.url())
        .expect_granted(&shared(Ttl::MAX))
        .await;
    open_backend(config).expect_granted(&shared(Ttl::MIN)).await;

    for name in [HEAD_KEY, ENTRIES_KEY] {
        let remaining: u64 = server.run(&["PTTL", name]);
        let remaining = Duration::from_millis(remaining);
        assert!(remaining > Ttl::MAX.as_duration(), "{name}: {remaining:?}");
    }
}
