//! Tests of when the nodes form a quorum, of connections that go silent, and of how the nodes'
//! errors are reported.

use std::{pin::pin, time::Duration};

use futures::future::join_all;
use pawl_backends::{redis::connection::TlsSource, redlock::RedlockConfig};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, LONG_TTL, assert_extended, wait_for},
    server::{
        certs::CertificateAuthority,
        proxy::{ProxyFault, TcpProxy},
        redis::{RedisOptions, RedisServer},
        redlock::RedisNodes,
    },
};
use pawl_lock::{
    Deadline,
    backend::{BusyReason, CallOutcome, ErrorCategory},
};
use tokio::time::{Instant, sleep};

use super::fixture::{
    HEAD_KEY, NODE_TIMEOUT, SHORT_MAX_TTL, attempt, has_hold, open_backend, open_backend_at,
};

/// Returns why the check reports that nothing is granted, if it does.
async fn fatal_reason(sidecar: &BackendHandle) -> Option<&'static str> {
    let findings = sidecar.backend.check().await.unwrap();
    let fatal = findings.iter().find(|finding| finding.is_fatal);
    fatal.map(|finding| finding.reason)
}

/// The check reports a recovery pause right after all nodes have started, and a lost quorum while a
/// majority of them is down.
#[tokio::test]
async fn a_lost_quorum_is_reported() {
    let nodes = RedisNodes::start(3);
    let max_ttl = Duration::from_secs(5);
    let a = open_backend_at(nodes.urls(), max_ttl).await;

    let mut refused = 0;
    wait_for("the nodes to count")
        .within(3 * max_ttl)
        .every(Duration::from_millis(50))
        .until(async || {
            let reason = fatal_reason(&a).await;
            if reason == Some("Recovering") {
                // The pause may end right after the check, so this must not take the test's key.
                let early = attempt(max_ttl).with_key("early");
                refused += u32::from(a.backend.acquire(&early).await.is_err());
            }
            reason.is_none()
        })
        .await;
    assert!(refused > 10, "only {refused} attempts were refused");
    a.expect_granted(&attempt(max_ttl)).await;

    nodes[0].kill();
    // The node that started last may not count yet.
    wait_for("two nodes to form a quorum")
        .within(4 * max_ttl)
        .every(Duration::from_millis(50))
        .until(async || fatal_reason(&a).await.is_none())
        .await;

    nodes[1].kill();
    assert_eq!(fatal_reason(&a).await, Some("QuorumLost"));
}

/// All connections go silent at once. The renewal succeeds on new connections.
#[tokio::test]
async fn a_hold_survives_silent_connections() {
    let nodes = RedisNodes::start(3);
    let proxies = join_all(nodes.iter().map(|node| TcpProxy::start(node.port()))).await;
    let urls = proxies
        .iter()
        .map(|proxy| format!("redis://127.0.0.1:{}", proxy.port()));
    let a = open_backend_at(urls.collect(), SHORT_MAX_TTL).await;

    let hold = attempt(Duration::from_secs(2));
    let start = Instant::now();
    let granted = a.expect_granted(&hold).await;

    for proxy in &proxies {
        proxy.set_fault(ProxyFault::StallExisting);
    }
    let ttl = hold.ttl.as_duration();
    sleep(ttl / 3).await;
    assert_extended(a.renew(&hold, granted.token).await);

    let replaced = proxies.iter().filter(|proxy| proxy.accepted_count() > 1);
    assert!(replaced.count() >= 2, "the connections were not silent");
    assert!(
        start.elapsed() < Deadline::validity(hold.ttl),
        "renewed after {:?}",
        start.elapsed()
    );
}

/// The calls that still wait for the silent node use up all background tasks.
#[tokio::test]
async fn a_held_key_is_busy_however_many_calls_wait_for_a_silent_node() {
    let nodes = RedisNodes::start(3);
    let holder = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let pod = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    holder.expect_granted(&attempt(LONG_TTL)).await;
    let own = attempt(LONG_TTL).with_key("own");
    let token = pod.expect_granted(&own).await.token;
    wait_for("all nodes to have the hold")
        .until(async || nodes.iter().all(has_hold))
        .await;

    nodes[2].pause();
    let renew_400_times = async || join_all((0..400).map(|_| pod.renew(&own, token))).await;
    renew_400_times().await;
    let busy = pod.expect_busy(&attempt(LONG_TTL)).await;
    assert_eq!(busy.reason, BusyReason::Held);

    // A node that lacks the hold grants the attempt, and that grant is undone.
    let _: u32 = nodes[1].run(&["DEL", HEAD_KEY]);
    renew_400_times().await;
    pod.expect_busy(&attempt(LONG_TTL)).await;
    assert!(!has_hold(&nodes[1]));
    nodes[2].resume();
}

/// An undo that counted as unconfirmed would bar its node from the waiter's attempt for a minute,
/// and without the silent node there would be no quorum.
#[tokio::test]
async fn a_slow_undo_bars_no_node_however_many_calls_wait_for_a_silent_one() {
    let nodes = RedisNodes::start(3);
    let holder = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let pod = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let held = attempt(LONG_TTL);
    let held_token = holder.expect_granted(&held).await.token;
    let own = attempt(LONG_TTL).with_key("own");
    let own_token = pod.expect_granted(&own).await.token;
    wait_for("all nodes to have the hold")
        .until(async || nodes.iter().all(has_hold))
        .await;

    nodes[2].pause();
    join_all((0..1_000).map(|_| pod.renew(&own, own_token))).await;

    // One node grants the attempt, and stalls while the attempt still waits for the silent one.
    let _: u32 = nodes[1].run(&["DEL", HEAD_KEY]);
    let waiter = attempt(LONG_TTL);
    let mut first_call = pin!(pod.expect_error(&waiter));
    tokio::select! {
        biased;
        () = wait_for("the vote").until(async || has_hold(&nodes[1])) => nodes[1].pause(),
        error = &mut first_call => panic!("the node did not vote: {error}"),
    }
    assert_eq!(first_call.await.outcome(), CallOutcome::Unknown);
    nodes[1].resume();

    holder.release(&held, held_token).await;
    pod.acquire_until_granted(&waiter).await;
    nodes[2].resume();
}

#[tokio::test]
async fn a_renewal_may_take_longer_than_the_node_timeout() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let hold = attempt(Duration::from_secs(10));
    let granted = a.expect_granted(&hold).await;

    let delay = (NODE_TIMEOUT * 3 / 2).as_millis().to_string();
    for node in nodes.iter() {
        let _: String = node.run(&["CLIENT", "PAUSE", &delay]);
    }
    assert_extended(a.renew(&hold, granted.token).await);
}

/// The error carries the reason that the nodes gave, so that not every failure is reported as a
/// wrong password.
#[tokio::test]
async fn the_reason_of_the_nodes_is_reported() {
    let nodes = RedisNodes::start(3);
    let no_database = nodes.urls().iter().map(|url| format!("{url}/99")).collect();
    let a = open_backend_at(no_database, Duration::from_secs(1)).await;
    let check_error = a.backend.check().await.unwrap_err();
    let acquire_error = a.expect_error(&attempt(Duration::from_secs(1))).await;
    for error in [check_error, acquire_error] {
        assert_eq!(error.reason(), Some("SchemaMissing"), "{error}");
        assert!(
            error.to_string().contains("the requested database"),
            "{error}"
        );
    }

    for node in nodes.iter() {
        let _: String = node.run(&["CONFIG", "SET", "requirepass", "secret"]);
    }
    let b = open_backend_at(nodes.urls(), Duration::from_secs(1)).await;
    let error = b.backend.check().await.unwrap_err();
    assert_eq!(error.reason(), Some("AuthFailed"), "{error}");
}

#[tokio::test]
async fn a_user_without_info_gets_advice_that_works() {
    let nodes = RedisNodes::start(3);
    let set_rule = |rule| {
        for node in nodes.iter() {
            let _: String = node.run(&["ACL", "SETUSER", "default", rule, "+acl"]);
        }
    };

    set_rule("-@dangerous");
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let hold = attempt(Duration::from_secs(5));
    let error = a.expect_error(&hold).await;
    assert!(
        error.to_string().ends_with("grant the user +info"),
        "{error}"
    );

    set_rule("+info");
    wait_for("the nodes to count")
        .until(async || fatal_reason(&a).await.is_none())
        .await;
    a.expect_granted(&hold).await;
}

/// The error explains the mismatch if TLS is used on plain-text ports, or plain text on TLS ports.
#[tokio::test]
async fn a_port_for_the_other_protocol_is_reported() {
    let authority = CertificateAuthority::new("ours");
    let nodes = [(); 3].map(|()| {
        RedisServer::start(RedisOptions {
            tls: Some((None, authority.issue(&["localhost"]))),
            ..RedisOptions::default()
        })
    });
    let client = authority.client_config(None);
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

    for (config, expected) in [
        (to_plain, "does not use TLS"),
        (to_tls, "expects TLS on this port"),
    ] {
        let a = open_backend(config).await;
        let check_error = a.backend.check().await.unwrap_err();
        let acquire_error = a.expect_error(&attempt(Duration::from_secs(5))).await;
        for error in [check_error, acquire_error] {
            assert_eq!(error.category(), ErrorCategory::Tls, "{error}");
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
