//! Tests of when a majority counts, and of connections that become silent.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::{redis::connection::TlsSource, redlock::RedlockConfig};
use pawl_e2e::server::{
    certs::Authority,
    proxy::{Fault, Proxy},
    redis::{RedisOptions, RedisServer},
    redlock::RedisNodes,
};
use pawl_lock::{
    Backend, Deadline,
    backend::{ErrorCategory, RenewRequest, RenewResponse},
};
use tokio::time::{Instant, sleep};

use crate::backends::redlock::{ask, attempt, backend, configured, take};

/// Whether the check reports that no lock can be granted.
async fn is_lost(backend: &impl Backend) -> bool {
    let findings = backend.check().await.unwrap();
    findings
        .iter()
        .any(|found| found.reason == "QuorumLost" && found.is_fatal)
}

/// The check reports it after all nodes have started, and while a majority of them is down.
#[tokio::test]
async fn a_lost_quorum_is_reported() {
    let nodes = RedisNodes::start(3);
    let max_ttl = Duration::from_secs(5);
    let a = backend(nodes.urls(), max_ttl).await;
    let start = Instant::now();
    let mut refused = 0;
    while is_lost(&*a).await {
        refused += u32::from(ask(&a, &attempt(max_ttl)).await.is_err());
        assert!(start.elapsed() < 3 * max_ttl, "it never counts");
        sleep(Duration::from_millis(50)).await;
    }
    assert!(refused > 10, "only {refused} tries were refused");
    take(&a, &attempt(max_ttl)).await;
    nodes[0].kill();
    // The node that started last may not count yet.
    while is_lost(&*a).await {
        assert!(start.elapsed() < 4 * max_ttl, "two nodes are no quorum");
        sleep(Duration::from_millis(50)).await;
    }
    nodes[1].kill();
    assert!(is_lost(&*a).await);
}

/// All connections become silent at once. The hold is renewed on new ones, with the retries of a sidecar.
#[tokio::test]
async fn a_hold_outlives_silent_connections() {
    let nodes = RedisNodes::start(3);
    let proxies = join_all(nodes.iter().map(|node| Proxy::start(node.port()))).await;
    let urls = proxies
        .iter()
        .map(|proxy| format!("redis://127.0.0.1:{}", proxy.port()));
    let a = backend(urls.collect(), Duration::from_millis(100)).await;
    let hold = attempt(Duration::from_secs(2));
    let start = Instant::now();
    let granted = take(&a, &hold).await;
    for proxy in &proxies {
        proxy.set(Fault::Stall);
    }
    let ttl = hold.ttl.as_duration();
    sleep(ttl / 3).await;
    let request = RenewRequest {
        needs_new_token: false,
        is_confirming: false,
        key: hold.key.clone(),
        hold: hold.hold,
        mode: hold.mode,
        token: granted.token,
        ttl: hold.ttl,
        owner: hold.owner.clone(),
    };
    let mut failures = 0;
    while !matches!(a.renew(&request).await, Ok(RenewResponse::Extended { .. })) {
        failures += 1;
        sleep(ttl / 20).await;
    }
    assert!(failures > 0, "the connections were not silent");
    assert!(
        start.elapsed() < Deadline::validity(hold.ttl),
        "renewed after {:?}",
        start.elapsed()
    );
}

/// The error has the reason of the nodes, because not every failure is a wrong password.
#[tokio::test]
async fn the_reason_of_the_nodes_is_reported() {
    let nodes = RedisNodes::start(3);
    let no_database = nodes.urls().iter().map(|url| format!("{url}/99")).collect();
    let a = backend(no_database, Duration::from_secs(1)).await;
    let by_check = a.check().await.unwrap_err();
    let by_call = ask(&a, &attempt(Duration::from_secs(1))).await.unwrap_err();
    for error in [by_check, by_call] {
        assert_eq!(error.reason(), Some("SchemaMissing"), "{error}");
        assert!(error.to_string().contains("no such database"), "{error}");
    }
    for node in nodes.iter() {
        let _: String = node.run(&["CONFIG", "SET", "requirepass", "secret"]);
    }
    let b = backend(nodes.urls(), Duration::from_secs(1)).await;
    let error = b.check().await.unwrap_err();
    assert_eq!(error.reason(), Some("AuthFailed"), "{error}");
}

/// TLS to ports for plain text, and plain text to ports for TLS.
#[tokio::test]
async fn a_port_for_the_other_protocol_is_named() {
    let authority = Authority::new("ours");
    let nodes = [(); 3].map(|()| {
        RedisServer::start(RedisOptions {
            tls: Some((None, authority.issue(&["localhost"], false))),
            ..RedisOptions::default()
        })
    });
    let client = authority.client(None);
    let to_plain = RedlockConfig {
        tls: Some(TlsSource::new(move || Ok(client.clone()))),
        ..RedlockConfig::new(
            nodes
                .iter()
                .map(|node| format!("rediss://localhost:{}", node.port())),
        )
    };
    let to_tls = nodes
        .iter()
        .map(|node| node.tls_url().replace("rediss:", "redis:"));
    let to_tls = RedlockConfig::new(to_tls);
    for (config, words) in [
        (to_plain, "does not speak TLS"),
        (to_tls, "speaks TLS at this port"),
    ] {
        let a = configured(config).await;
        let by_check = a.check().await.unwrap_err();
        let by_call = ask(&a, &attempt(Duration::from_secs(5))).await.unwrap_err();
        for error in [by_check, by_call] {
            assert_eq!(error.category(), ErrorCategory::Tls, "{error}");
            assert!(error.to_string().contains(words), "{error}");
        }
    }
}
