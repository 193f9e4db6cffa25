//! Tests of the repairs, which copy a hold to the nodes that lack it.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::{
    redis::connection::BACKGROUND_TIMEOUT,
    redlock::{RedlockBackend, RedlockConfig},
};
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, TIMEOUT, assert_extended, release_request,
        renew_request, wait_for,
    },
    server::{proxy::TcpProxy, redis::RedisServer, redlock::RedisNodes},
    sidecar::{SidecarProcess, requests::call},
};
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendToken, Ttl,
    backend::{AcquireRequest, BusyReason, ReleaseRequest, RenewRequest, Vacancy},
    lease::LockMode,
};
use tokio::time::sleep;

use super::fixture::{
    HEAD_KEY, SHORT_MAX_TTL, attempt, default_spec, has_hold, open_backend_at, scope, set_token,
    start_old_nodes,
};

/// Long enough for all tries of a repair.
const REPAIR_TIME: Duration = Duration::from_secs(1);
/// A token that is far ahead of the clock.
const HIGH_TOKEN: u64 = 4_000_000_000_000;

/// Acquires a hold while the last node has voted for a rival, whose vote stays.
async fn win_two_nodes(
    nodes: &[RedisServer],
    sidecar: &BackendHandle,
    hold: &AcquireRequest,
) -> BackendToken {
    let rival = format!("pawl1 {HIGH_TOKEN} - {HIGH_TOKEN} 0 - 0 x 60000 abc 0 rival");
    let _: String = nodes[2].run(&["SET", HEAD_KEY, &rival]);

    let calls = nodes[2].call_count("get");
    let granted = sidecar.expect_granted(hold).await;
    wait_for("the last node to vote")
        .until(async || nodes[2].call_count("get") > calls)
        .await;
    granted.token
}

/// Returns the head and the entries that a node stores.
fn stored(node: &RedisServer) -> String {
    let head: Option<String> = node.run(&["GET", HEAD_KEY]);
    let entries: Vec<String> = node.run(&["ZRANGE", &format!("{HEAD_KEY}:e"), "0", "-1"]);
    format!("{} {}", head.unwrap_or_default(), entries.join(" "))
}

async fn wait_until_stored(node: &RedisServer, part: &str) {
    wait_for(part)
        .until_ok(async || {
            let stored = stored(node);
            stored.contains(part).then_some(()).ok_or(stored)
        })
        .await;
}

/// One pod is close to two nodes, and wins. The third node has voted for a closer pod by then.
#[tokio::test]
async fn contended_leases_survive_the_loss_of_a_node() {
    let nodes = start_old_nodes();
    let mut proxies = Vec::new();
    let mut sidecars = Vec::new();
    for delays_ms in [[0, 0, 20], [60, 60, 0], [60, 60, 0]] {
        let mut spec = default_spec(&nodes);
        for (index, delay) in delays_ms.map(Duration::from_millis).into_iter().enumerate() {
            let proxy = TcpProxy::start_with_delay(nodes[index].port(), delay).await;
            let url = format!("redis://127.0.0.1:{}", proxy.port());
            spec["backend"]["redlock"]["nodes"][index]["url"] = url.into();
            proxies.push(proxy);
        }
        sidecars.push(SidecarProcess::start(&spec).await);
    }

    let mut leases = Vec::new();
    for key in 0..30 {
        let path = SidecarProcess::lock_path(&format!("key/{key}"));
        let tries = sidecars
            .iter()
            .map(|it| call(it, "POST", &path, r#"{"ttl":"50s"}"#));
        let responses = join_all(tries).await;
        let winners = responses.iter().filter(|it| it.status == 200).count();
        assert!(winners <= 1, "key/{key} has {winners} holders");

        for (sidecar, response) in sidecars.iter().zip(responses) {
            if let Some(id) = response.body["leaseId"].as_str() {
                leases.push((sidecar, format!("/v1/leases/{id}/renew")));
            }
        }
    }
    assert!(leases.len() > 20, "only {} keys were granted", leases.len());

    sleep(REPAIR_TIME).await;
    nodes[1].kill();

    let renewals = leases
        .iter()
        .map(|(sidecar, path)| call(sidecar, "POST", path, r#"{"ttl":"1m"}"#));
    let mut failed = join_all(renewals).await;
    failed.retain(|response| response.status != 200);
    assert!(failed.is_empty(), "{} like {:?}", failed.len(), failed[0]);
}

/// The node never responded to a poll, so it got no undo that could remove the later grant.
#[tokio::test]
async fn a_node_that_hung_during_the_wait_counts_for_the_hold() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let mut b = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    b.start_background_task();
    let first = attempt(LONG_TTL);
    let granted = a.expect_granted(&first).await;

    let waiter = attempt(LONG_TTL);
    nodes[2].pause();
    b.expect_busy(&waiter).await;
    sleep(BACKGROUND_TIMEOUT + Duration::from_secs(1)).await;
    nodes[2].resume();

    a.expect_released(&first, granted.token).await;
    let token = b.acquire_until_granted(&waiter).await.token;
    wait_for("the node to have the hold")
        .until(async || {
            assert_extended(b.renew(&waiter, token).await);
            stored(&nodes[2]).contains(&waiter.hold.to_string())
        })
        .await;

    nodes[0].kill();
    assert_extended(b.renew(&waiter, token).await);
}

#[tokio::test]
async fn a_copy_has_the_mode_state_and_token_of_its_hold() {
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let nodes = RedisNodes::start(3);
        let mut a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
        a.start_background_task();
        let hold = attempt(LONG_TTL).with_mode(mode);
        let token = win_two_nodes(&nodes, &a, &hold).await;

        sleep(REPAIR_TIME).await;
        assert!(
            stored(&nodes[2]).ends_with("rival "),
            "a conflict was ignored"
        );

        // The rival's vote is undone, but the node keeps its higher token.
        set_token(&nodes[2], HIGH_TOKEN);
        let renewal = RenewRequest {
            vacancy: Some(Vacancy::LockDelay),
            ..renew_request(&hold, token)
        };
        assert_extended(a.backend.renew(&renewal).await.unwrap());
        wait_until_stored(&nodes[2], "somebody").await;
        assert!(stored(&nodes[2]).starts_with(&format!("pawl1 {HIGH_TOKEN} ")));

        // An empty node takes the hold's token.
        let _: String = nodes[1].run(&["FLUSHALL"]);
        assert_extended(a.renew(&hold, token).await);
        wait_until_stored(&nodes[1], &format!("pawl1 {token} ")).await;

        // Only the copies are left.
        nodes[0].kill();
        let holder = a.inspect(&hold.key).await.holders.remove(0);
        assert_eq!(holder.mode, mode);
        assert_eq!(holder.token, Some(token));
        assert_eq!(holder.reason, BusyReason::LockDelay);
        assert!(holder.held_for >= Some(REPAIR_TIME));
        a.expect_released(&hold, token).await;
    }
}

#[tokio::test]
async fn a_restarted_node_extends_a_hold_but_does_not_vote_on_its_token() {
    let nodes = start_old_nodes();
    let urls = nodes.iter().map(RedisServer::url).collect();
    let mut a = open_backend_at(urls, Duration::from_secs(90)).await;
    a.start_background_task();
    let hold = attempt(LONG_TTL).with_mode(LockMode::Shared);
    let token = a.expect_granted(&hold).await.token;

    nodes[2].kill();
    nodes[2].restart();
    wait_for("the restarted node to get a copy")
        .until(async || {
            assert_extended(a.renew(&hold, token).await);
            stored(&nodes[2]).contains("somebody")
        })
        .await;

    let with_token = RenewRequest {
        needs_new_token: true,
        ..renew_request(&hold, token)
    };
    a.backend.renew(&with_token).await.unwrap();

    nodes[1].kill();
    let error = a.backend.renew(&with_token).await.unwrap_err();
    assert!(error.recovers_at().is_some(), "{error}");
    assert_extended(a.renew(&hold, token).await);
}

#[tokio::test]
async fn a_hold_that_has_ended_is_not_copied() {
    let nodes = RedisNodes::start(3);
    let other = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;

    for ending in ["release", "loss", "tombstone"] {
        let mut a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
        let hold = attempt(LONG_TTL);
        let token = win_two_nodes(&nodes, &a, &hold).await;
        set_token(&nodes[2], 1);

        match ending {
            "release" => a.expect_released(&hold, token).await,
            "loss" => {
                other.expect_released(&hold, token).await;
                a.renew(&hold, token).await;
            }
            // The holder does not know of this, so its repair is like one that was delayed.
            _ => other.abandon_until_settled(&hold).await,
        }

        a.start_background_task();
        sleep(REPAIR_TIME).await;
        assert!(!has_hold(&nodes[2]), "after a {ending}");
    }
}

#[tokio::test]
async fn every_release_leaves_a_tombstone_while_a_repair_is_unanswered() {
    for (remaining_min_hold, next) in [
        (Duration::ZERO, None),
        (Duration::ZERO, Some(attempt(LONG_TTL))),
        (LONG_TTL, None),
    ] {
        let nodes = RedisNodes::start(3);
        let mut a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
        let hold = attempt(LONG_TTL);
        let token = win_two_nodes(&nodes, &a, &hold).await;
        set_token(&nodes[2], 1);

        let _: String = nodes[2].run(&["CLIENT", "PAUSE", "10000", "WRITE"]);
        a.start_background_task();
        wait_for("the repair to block")
            .until(async || {
                nodes[2]
                    .run::<String>(&["INFO"])
                    .contains("blocked_clients:1")
            })
            .await;

        let release = ReleaseRequest {
            next,
            remaining_min_hold,
            ..release_request(&hold, token)
        };
        a.backend.release(&release).await.unwrap();
        let _: String = nodes[2].run(&["CLIENT", "UNPAUSE"]);

        wait_until_stored(&nodes[2], &format!("{} t", hold.hold)).await;
    }
}

/// The holder takes the node for one that lacks the hold, as when its repair was delayed.
#[tokio::test]
async fn a_late_repair_does_not_change_a_hold() {
    let nodes = RedisNodes::start(3);
    let mut a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let hold = attempt(LONG_TTL);
    win_two_nodes(&nodes, &a, &hold).await;

    let renewed = format!(
        "pawl1 {HIGH_TOKEN} - {HIGH_TOKEN} 0 - 2 x 60000 {} 0 a",
        hold.hold
    );
    let _: String = nodes[2].run(&["SET", HEAD_KEY, &renewed]);
    a.start_background_task();

    sleep(REPAIR_TIME).await;
    assert_eq!(stored(&nodes[2]).trim_end(), renewed);
}

/// A node that loses its vote may get another sidecar's copy instead.
#[tokio::test]
async fn a_slow_attempt_does_not_count_a_vote_that_was_lost() {
    let nodes = RedisNodes::start(2);
    let mut urls = nodes.urls();
    urls.push(super::unreachable_url());
    let config = RedlockConfig {
        max_ttl: Ttl::MIN,
        node_timeout: Some(TIMEOUT),
        ..RedlockConfig::new(urls)
    };
    let backend = RedlockBackend::new(config, scope(), rand::random(), Clock::system()).unwrap();
    let a = BackendHandle::new(Arc::new(backend));
    a.backend.check().await.unwrap();

    nodes[1].pause();
    let lose_first_vote = async {
        wait_until_stored(&nodes[0], "somebody").await;
        nodes[0].kill();
        nodes[0].restart();
        sleep(Duration::from_secs(1)).await;
        nodes[1].resume();
    };

    let hold = attempt(LONG_TTL);
    tokio::join!(a.expect_error(&hold), lose_first_vote);
}
