//! Unix sockets, and the time for which a key's tokens are kept.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::sidecar::Sidecar;
use pawl_lock::{Backend as _, Ttl, backend::AcquireRequest, lease::LockMode};
use serde_json::json;
use tempfile::TempDir;

use super::bench::{attempt, backend, configured, release, server, take};

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test]
async fn a_unix_socket_serves() {
    let folder = TempDir::new().unwrap();
    let socket = folder.path().join("redis.sock").display().to_string();
    let server = server(&[&format!("unixsocket {socket}"), "unixsocketperm 700"]);
    let a = backend(format!("unix://{socket}?db=3"));
    assert_eq!(a.check().await.unwrap(), []);
    let hold = attempt();
    let granted = take(&a, &hold).await;
    let space: String = server.run(&["INFO", "keyspace"]);
    assert!(space.contains("db3:") && !space.contains("db0:"), "{space}");
    assert!(a.release(&release(&hold, granted)).await.unwrap().was_owner);
    // The backend reconnects after its connection was closed.
    server.kill_clients();
    take(&a, &attempt()).await;

    let missing = format!("unix://{socket}.missing");
    let error = backend(missing).check().await.unwrap_err();
    assert!(error.to_string().contains("redis.sock.missing"), "{error}");
}

/// The policy's `keepTokens` sets the expiry of a key's head.
#[tokio::test]
async fn a_policy_says_how_long_tokens_are_kept() {
    let folder = TempDir::new().unwrap();
    let socket = folder.path().join("redis.sock").display().to_string();
    let server = server(&[&format!("unixsocket {socket}")]);
    let url = format!("unix://{socket}");
    let spec = json!({
        "purpose": "Efficiency",
        "backend": {"redis": {"url": url, "keepTokens": "3h"}},
    });
    let sidecar = Sidecar::start(&spec).await;
    let mut connection = sidecar.connect().await.unwrap();
    connection.acquire(&Sidecar::lock("k"), "{}").await.unwrap();
    let left: u64 = server.run(&["PTTL", "pawl:{e2e/test|k}"]);
    let left = Duration::from_millis(left);
    assert!(left > 2 * HOUR && left <= 3 * HOUR, "{left:?}");
}

/// The shortest allowed `keepTokens` also applies to shared holds, and is longer than the longest ttl.
#[tokio::test]
async fn the_shortest_memory_outlasts_a_hold() {
    let server = server(&[]);
    let mut config = RedisConfig::new(server.url());
    config.remember = 2 * HOUR;
    let shared = |ttl| AcquireRequest {
        mode: LockMode::Shared,
        ttl,
        ..attempt()
    };
    take(&backend(server.url()), &shared(Ttl::MAX)).await;
    take(&configured(config), &shared(Ttl::MIN)).await;
    for suffix in ["", ":e"] {
        let name = format!("pawl:{{faults/redis|key/a}}{suffix}");
        let left: u64 = server.run(&["PTTL", &name]);
        let left = Duration::from_millis(left);
        assert!(left > Ttl::MAX.as_duration(), "{suffix}: {left:?}");
    }
}
