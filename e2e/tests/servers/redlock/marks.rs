//! Tests of marks whose lists differ between the nodes, because nodes were down or lost their data.

use std::{pin::pin, sync::Arc, time::Duration};

use pawl_backends::redlock::{RedlockBackend, RedlockConfig};
use pawl_e2e::{
    harness::{
        BackendHandle, LONG_TTL, TIMEOUT, done_request, forget_request, key, occurrence, ttl,
        wait_for,
    },
    server::{redis::RedisServer, redlock::RedisNodes},
};
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, CallOutcome},
    mark::MarkResponse,
};
use tokio::time::timeout;

use super::fixture::{HEAD_KEY, SHORT_MAX_TTL, attempt, has_hold, open_backend_at, scope};

const MARK_KEY: &str = "pawl:redlock:{faults/redlock|key/a}:d";

fn stored_mark(node: &RedisServer) -> Option<String> {
    node.run(&["GET", MARK_KEY])
}

fn delete(node: &RedisServer, name: &str) {
    let _: i64 = node.run(&["DEL", name]);
}

/// Acquires the key, and waits until each of `nodes` has the hold.
async fn hold_on(sidecar: &BackendHandle, nodes: &[RedisServer]) -> (AcquireRequest, BackendToken) {
    let hold = attempt(LONG_TTL);
    let token = sidecar.acquire_when_free(&hold, TIMEOUT).await.token;
    wait_for("the hold to reach the nodes")
        .until(async || nodes.iter().all(has_hold))
        .await;
    (hold, token)
}

/// Releases a hold, and waits until none of `nodes` has it. Each node has then also processed the
/// sidecar's earlier calls.
async fn release_on(
    sidecar: &BackendHandle,
    nodes: &[RedisServer],
    (hold, token): &(AcquireRequest, BackendToken),
) {
    sidecar.release(hold, *token).await;
    wait_for("the release to reach the nodes")
        .until(async || !nodes.iter().any(has_hold))
        .await;
}

/// Runs an occurrence successfully, so that each of `nodes` lists it.
async fn run_on(sidecar: &BackendHandle, nodes: &[RedisServer], name: &str) {
    let held = hold_on(sidecar, nodes).await;
    let request = done_request(&held.0, held.1, name, LONG_TTL);
    sidecar.expect_applied(&request).await;
    release_on(sidecar, nodes, &held).await;
}

#[tokio::test]
async fn one_node_proves_that_a_run_is_done_but_not_the_opposite() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let key = key("key/a");

    nodes[2].kill();
    run_on(&a, &nodes[..2], "monday").await;
    assert!(!a.is_done(&key, "tuesday").await);
    let (hold, token) = hold_on(&a, &nodes[..2]).await;

    nodes[1].kill();
    assert!(a.is_done(&key, "monday").await);
    let unknown = a
        .backend
        .read_mark(&key, Some(&occurrence("tuesday")))
        .await;
    assert_eq!(unknown.unwrap_err().reason(), Some("QuorumLost"));

    let request = done_request(&hold, token, "tuesday", LONG_TTL);
    let error = a.backend.change_mark(&request).await.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
}

#[tokio::test]
async fn a_list_has_the_newest_run_of_any_node() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    run_on(&a, &nodes, "monday").await;
    let outdated = stored_mark(&nodes[0]).unwrap();
    run_on(&a, &nodes, "tuesday").await;
    let newest_run = async || {
        let mark = a.list_marks("").await.remove("key/a").unwrap();
        (mark.last_success.occurrence, mark.is_done)
    };

    let () = nodes[0].run(&["SET", MARK_KEY, &outdated]);
    delete(&nodes[1], MARK_KEY);
    assert_eq!(newest_run().await, (occurrence("tuesday"), true));

    let () = nodes[2].run(&["SET", MARK_KEY, "pawl9 something"]);
    nodes[1].kill();
    assert_eq!(newest_run().await, (occurrence("monday"), true));
}

/// The nodes that respond first are a majority, but one missed the run and the other lost its data.
#[tokio::test]
async fn a_read_waits_for_the_only_node_that_lists_the_run() {
    let nodes = RedisNodes::start(3);
    let config = RedlockConfig {
        max_ttl: ttl(SHORT_MAX_TTL),
        node_timeout: Some(TIMEOUT),
        ..RedlockConfig::new(nodes.urls())
    };
    let backend = RedlockBackend::new(config, scope(), rand::random(), Clock::system()).unwrap();
    let a = BackendHandle::new(Arc::new(backend));
    let key = key("key/a");
    run_on(&a, &nodes, "monday").await;
    nodes[..2].iter().for_each(|node| delete(node, MARK_KEY));

    nodes[2].pause();
    let mut read = pin!(a.is_done(&key, "monday"));
    let early = timeout(Duration::from_millis(150), &mut read).await;
    nodes[2].resume();

    assert!(early.is_err(), "the read has returned {early:?}");
    assert!(read.await);
}

#[tokio::test]
async fn each_node_adds_to_its_own_list_under_its_own_hold() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let key = key("key/a");
    run_on(&a, &nodes, "monday").await;
    nodes[..2].iter().for_each(|node| delete(node, MARK_KEY));
    let only_monday = stored_mark(&nodes[2]);

    // The last node, which alone lists the first run, is not part of the next run's hold.
    let held = hold_on(&a, &nodes).await;
    delete(&nodes[2], HEAD_KEY);
    a.expect_applied(&done_request(&held.0, held.1, "tuesday", LONG_TTL))
        .await;

    assert!(a.is_done(&key, "monday").await && a.is_done(&key, "tuesday").await);
    let newest = a.read_mark(&key).await.unwrap().last_success;
    assert_eq!(newest.occurrence.as_str(), "tuesday");
    assert_eq!(stored_mark(&nodes[2]), only_monday);
}

#[tokio::test]
async fn forgetting_needs_every_node() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let key = key("key/a");
    run_on(&a, &nodes, "monday").await;

    // One node does not have the hold.
    let held = hold_on(&a, &nodes).await;
    delete(&nodes[2], HEAD_KEY);
    let response = a.change_mark(&forget_request(&held.0, held.1)).await;
    assert_eq!(response, MarkResponse::NotOwner);
    assert!(a.is_done(&key, "monday").await);
    release_on(&a, &nodes, &held).await;

    // All nodes have it.
    let (hold, token) = hold_on(&a, &nodes).await;
    let request = forget_request(&hold, token);
    a.expect_applied(&request).await;
    assert_eq!(a.read_mark(&key).await, None);

    // One node is down.
    nodes[2].kill();
    let error = a.backend.change_mark(&request).await.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown);
    let remedy = format!("when 127.0.0.1:{} can be reached", nodes[2].port());
    assert!(error.to_string().contains(&remedy), "{error}");
}

#[tokio::test]
async fn a_forget_names_the_node_that_does_not_count_yet() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let (hold, token) = hold_on(&a, &nodes).await;

    // With this ttl, all nodes have started too recently to get a hold.
    a.backend
        .set_ttls(ttl(LONG_TTL), ttl(Duration::from_mins(5)));
    delete(&nodes[2], HEAD_KEY);

    let request = forget_request(&hold, token);
    let error = a.backend.change_mark(&request).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("does not count toward the quorum yet"),
        "{error}"
    );
}

/// A connection delays an acquire together with the change behind it, while the other nodes grant
/// the hold. When both arrive, the node's check of the hold succeeds.
#[tokio::test]
async fn a_change_whose_acquire_was_delayed_does_not_undo_a_later_one() {
    let nodes = RedisNodes::start(3);
    let a = open_backend_at(nodes.urls(), SHORT_MAX_TTL).await;
    let key = key("key/a");
    let deliver_late = async |held: &(AcquireRequest, BackendToken), request| {
        a.expect_granted(&held.0).await;
        assert_eq!(a.change_mark(&request).await, MarkResponse::NotOwner);
        release_on(&a, &nodes, held).await;
    };

    let runner = hold_on(&a, &nodes).await;
    release_on(&a, &nodes, &runner).await;
    let forgetter = hold_on(&a, &nodes).await;
    let forget = forget_request(&forgetter.0, forgetter.1);
    a.expect_applied(&forget).await;
    release_on(&a, &nodes, &forgetter).await;

    deliver_late(
        &runner,
        done_request(&runner.0, runner.1, "monday", LONG_TTL),
    )
    .await;
    assert!(!a.is_done(&key, "monday").await);

    run_on(&a, &nodes, "tuesday").await;
    deliver_late(&forgetter, forget).await;
    assert!(a.is_done(&key, "tuesday").await);
}
