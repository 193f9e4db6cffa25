//! Tests of the `redlock` backend on real servers, with failing nodes.

use std::{sync::Arc, time::Duration};

use pawl_backends::redlock::{RedlockBackend, RedlockConfig};
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, TIMEOUT, assert_extended, use_key_rapidly,
        wait_for,
    },
    server::{
        free_port,
        redlock::{RedisNodes, uptime},
    },
};
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendToken, Deadline, Ttl,
    backend::{AbandonResponse, AcquireResponse, CallOutcome},
    profile::BackendProfile,
};
use tokio::time::{Instant, sleep};

use self::fixture::{
    NODE_TIMEOUT, SHORT_MAX_TTL, attempt, has_hold, open_backend_at, scope, set_token,
};
use crate::scenarios::forged_hints::assert_no_handover_before_wakeup;

mod clocks;
mod conformance;
mod contenders;
mod fixture;
mod lists;
mod logins;
mod maintenance;
mod marks;
mod nemesis;
mod on_call;
mod quorum;
mod race;
mod recordings;
mod repairs;
mod sidecars;

/// The tolerance of time limits, for a busy machine.
const TOLERANCE: Duration = Duration::from_millis(400);

fn unreachable_url() -> String {
    format!("redis://127.0.0.1:{}", free_port())
}

/// With two of five nodes down or hanging, all calls succeed at the speed of the other nodes.
#[tokio::test]
async fn two_of_five_nodes_down_have_no_effect() {
    let nodes = RedisNodes::start(5);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let b = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    nodes[1].kill();
    nodes[4].pause();

    let mut last = None;
    let start = Instant::now();
    for _ in 0..10 {
        let hold = attempt(LONG_TTL);
        let granted = a.expect_granted(&hold).await;
        assert!(Some(granted.token) > last);
        last = Some(granted.token);
        assert_extended(a.renew(&hold, granted.token).await);
        let other = attempt(LONG_TTL);
        assert!(matches!(
            b.backend.acquire(&other).await,
            Ok(AcquireResponse::Busy(_)) | Err(_)
        ));
        a.expect_released(&hold, granted.token).await;
    }

    // Of the forty calls, only those that found the key busy may have waited for the hanging node.
    assert!(
        start.elapsed() < 10 * (NODE_TIMEOUT + TOLERANCE),
        "{:?}",
        start.elapsed()
    );

    let findings = b.backend.check().await.unwrap();
    assert!(
        findings
            .iter()
            .any(|finding| finding.reason == "NodesDown" && !finding.is_fatal),
        "{findings:?}"
    );
    nodes[4].resume();
}

/// A grant that arrives after its validity has passed is not used, even if all nodes agree.
#[tokio::test]
async fn a_late_grant_is_released() {
    let nodes = RedisNodes::start(3);
    let (clock, clock_handle) = Clock::manual();
    let config = RedlockConfig {
        max_ttl: Ttl::MIN,
        node_timeout: Some(TIMEOUT),
        ..RedlockConfig::new(nodes.urls())
    };
    let sidecar_id = 1;
    let a = BackendHandle::new(Arc::new(
        RedlockBackend::new(config, scope(), sidecar_id, clock).unwrap(),
    ));
    drop(a.backend.check().await);

    let hold = attempt(LONG_TTL);
    let mut call = a.backend.acquire(&hold);
    assert!(futures::poll!(&mut call).is_pending());
    clock_handle.advance(Deadline::validity(hold.ttl));
    let error = call.await.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");

    wait_for("the late grant to be released")
        .until(async || !nodes.iter().any(has_hold))
        .await;
}

/// With three of five nodes down or hanging, a call fails within the timeout of one node, and
/// leaves nothing on the other nodes.
#[tokio::test]
async fn three_of_five_nodes_down_fail_a_call_promptly() {
    let nodes = RedisNodes::start(5);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    nodes[0].kill();
    nodes[1].pause();
    nodes[2].pause();

    let hold = attempt(LONG_TTL);
    let start = Instant::now();
    let error = a.expect_error(&hold).await;
    let took = start.elapsed();
    assert!(took < NODE_TIMEOUT + TOLERANCE, "{took:?}");
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    assert!(!has_hold(&nodes[3]) && !has_hold(&nodes[4]));

    // When the hanging nodes resume, they execute the acquire and then the call that undoes it.
    nodes[1].resume();
    nodes[2].resume();
    sleep(Duration::from_millis(100)).await;
    wait_for("the partial holds to be deleted")
        .until(async || !nodes[1..].iter().any(has_hold))
        .await;

    wait_for("the key to be free again")
        .within(TOLERANCE * 5)
        .until(async || {
            let acquired = a.backend.acquire(&attempt(LONG_TTL)).await;
            matches!(acquired, Ok(AcquireResponse::Granted(_)))
        })
        .await;
}

/// A call that failed while nodes were hanging never results in a hold once its attempt is settled.
#[tokio::test]
async fn an_attempt_on_hanging_nodes_is_settled_by_a_majority() {
    let nodes = RedisNodes::start(5);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    for node in &nodes[..3] {
        node.pause();
    }

    let hold = attempt(LONG_TTL);
    a.expect_error(&hold).await;
    let unsettled = a.abandon(&hold).await;
    assert_eq!(
        unsettled,
        AbandonResponse::Unsettled,
        "two nodes are not a majority"
    );

    nodes[0].resume();
    wait_for("the attempt to be settled")
        .until(async || a.abandon(&hold).await == AbandonResponse::Settled)
        .await;

    nodes[1].resume();
    nodes[2].resume();
    let b = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    b.expect_granted(&attempt(LONG_TTL)).await;
}

/// The nodes have different last tokens. The second phase of an acquire writes one token to a
/// majority, so the next token is larger.
#[tokio::test]
async fn differing_tokens_are_raised_to_a_common_one() {
    let nodes = RedisNodes::start(3);
    let ahead = 4_000_000_000_000_u64;
    set_token(&nodes[0], ahead);
    set_token(&nodes[1], ahead + 7);
    let urls = nodes.urls();
    let a = open_backend_at(urls.clone(), SHORT_MAX_TTL).await;

    let mut last = None;
    for round in 0..6 {
        // A different node is down each time, so that majorities overlap in only one node.
        nodes[round % 3].pause();
        let hold = attempt(LONG_TTL);
        let granted = a.expect_granted(&hold).await;
        let (token, previous) = (Some(granted.token), granted.previous);
        assert!(token > last, "{token:?} after {last:?}");
        assert!(previous >= last, "{previous:?} is reported after {last:?}");
        last = token;
        a.release(&hold, granted.token).await;
        nodes[round % 3].resume();
    }

    assert!(last > BackendToken::try_new(ahead).ok());
}

/// The nodes start with different tokens, which are ahead of the clock like those of a busy key.
#[tokio::test]
async fn thirty_grants_use_the_tokens_of_one_millisecond() {
    let nodes = RedisNodes::start(3);
    for node in 0..3 {
        set_token(&nodes[node], 4_000_000_000_000 + node as u64);
    }
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    // The first token comes from any two nodes, so the third could raise the later ones.
    use_key_rapidly(&a, || attempt(LONG_TTL)).await;

    let advance = use_key_rapidly(&a, || attempt(LONG_TTL)).await;

    assert!(advance <= Duration::from_millis(3), "{advance:?}");
}

/// A cold cycle has two calls, and each of them runs one script on each node.
#[tokio::test]
async fn a_cold_cycle_takes_two_commands_per_node() {
    let nodes = RedisNodes::start(5);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let warm_up = attempt(LONG_TTL);
    let granted = a.expect_granted(&warm_up).await;
    a.release(&warm_up, granted.token).await;

    // The first call of each script fails and is retried with the script's text. On a slow node
    // that may happen after the cycle. The three scripts are those of the check, the acquire and
    // the release.
    wait_for("every node to have the three scripts")
        .until(async || nodes.iter().all(|node| node.call_count("eval") >= 3))
        .await;

    for node in nodes.iter() {
        let _: String = node.run(&["CONFIG", "RESETSTAT"]);
    }
    for n in 0..50 {
        let hold = attempt(LONG_TTL).with_key(&format!("fresh/{n}"));
        let granted = a.expect_granted(&hold).await;
        a.expect_released(&hold, granted.token).await;
    }

    for node in nodes.iter() {
        let expected = 50 * BackendProfile::REDLOCK.round_trips as u64;
        wait_for("all calls to arrive")
            .until(async || node.call_count("evalsha") >= expected)
            .await;
        assert_eq!(
            (node.call_count("evalsha"), node.call_count("eval")),
            (expected, 0)
        );
        assert_eq!(node.call_count("publish"), 0);
    }
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn a_message_from_one_node_grants_nothing() {
        let nodes = RedisNodes::start(3);
        let mut waiter = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
        waiter.start_background_task();
        let channel = wait_for("the backend to subscribe")
            .until_ok(async || {
                let mut channels: Vec<String> = nodes[0].run(&["PUBSUB", "CHANNELS"]);
                channels.pop().ok_or("no channel")
            })
            .await;

        let handover = format!("G {} 0 77 - 0 key/a", attempt(LONG_TTL).hold);
        for hint in [&handover, "T key/a"] {
            let _: u32 = nodes[0].run(&["PUBLISH", &channel, hint]);
        }
        assert_no_handover_before_wakeup(&waiter).await;
    }

    /// Sidecar `a` holds the key on nodes 0, 1 and 2, and node 2 restarts without its data. Sidecar
    /// `b` reaches only nodes 2, 3 and 4, and is refused until node 2 has been up for `maxTtl`. By
    /// then the hold of `a` has expired.
    #[tokio::test]
    async fn a_node_that_restarted_empty_does_not_count_at_first() {
        let max_ttl = Duration::from_secs(4);
        let nodes = RedisNodes::start(5);
        wait_for("all nodes to be up for longer than maxTtl")
            .until(async || nodes.iter().all(|node| uptime(node) > 6))
            .await;

        let urls = nodes.urls();
        let urls_of_a = [
            &urls[0],
            &urls[1],
            &urls[2],
            &unreachable_url(),
            &unreachable_url(),
        ]
        .map(Clone::clone);
        let urls_of_b = [
            &unreachable_url(),
            &unreachable_url(),
            &urls[2],
            &urls[3],
            &urls[4],
        ]
        .map(Clone::clone);
        let a = open_backend_at(urls_of_a.to_vec(), max_ttl).await;
        let b = open_backend_at(urls_of_b.to_vec(), max_ttl).await;

        let hold = attempt(max_ttl);
        let requested_at = Instant::now();
        let first = a.expect_granted(&hold).await;
        let deadline = requested_at + Deadline::validity(hold.ttl);

        nodes[2].kill();
        nodes[2].restart();
        assert!(!has_hold(&nodes[2]), "the node should have lost its data");
        let mut refused = 0;
        let second = wait_for("the restarted node to count again")
            .every(Duration::from_millis(20))
            .until_ok(async || match b.backend.acquire(&attempt(max_ttl)).await {
                Ok(AcquireResponse::Granted(granted)) => Ok(granted),
                other => {
                    refused += 1;
                    Err(other)
                }
            })
            .await;

        assert!(Instant::now() >= deadline, "the key had two holders");
        assert!(refused > 10, "only {refused} attempts were refused");
        assert!(second.token > first.token);
        assert!(uptime(&nodes[2]) >= max_ttl.as_secs());
    }
}
