//! Tests that a grant has enough time left when its caller receives it (slot rule: Fresh grants).

use std::time::Duration;

use pawl_lock::{
    Deadline,
    backend::{CallOutcome, ErrorCategory},
    lease::RenewMode,
};

use super::harness::{
    Harness, ScriptedResponse, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseInfo},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s}}";

fn with_min_hold(seconds: u64) -> AcquireOptions {
    AcquireOptions {
        min_hold: Some(Duration::from_secs(seconds)),
        ..wait_secs(30)
    }
}

fn assert_fresh(harness: &Harness, granted: &LeaseInfo) {
    let remaining = granted.deadline.remaining(harness.engine.clock().now());
    assert!(
        remaining >= Deadline::validity(granted.ttl) / 2,
        "{remaining:?}"
    );
}

#[test]
fn a_grant_that_is_taken_late_is_renewed_first() {
    for renew in [RenewMode::Auto, RenewMode::Manual] {
        with_harness(SPEC, async |harness| {
            let options = AcquireOptions {
                renew: Some(renew),
                ..AcquireOptions::default()
            };
            let waiter = harness.begin_acquire("a", options).unwrap();
            harness.jump_clock(Duration::from_secs(8));

            assert_fresh(&harness, &harness.finish(waiter).await.unwrap());
        });
    }
}

#[test]
fn a_grant_that_cannot_be_renewed_is_released_without_its_min_hold() {
    with_harness(SPEC, async |harness| {
        let waiter = harness.begin_acquire("a", with_min_hold(10)).unwrap();
        let down = ScriptedResponse::Fail(ErrorCategory::Unavailable, CallOutcome::NotApplied);
        harness.script.set(BackendOperation::Renew, down);
        harness.jump_clock(Duration::from_secs(6));

        let result = harness.finish(waiter).await;
        assert!(
            matches!(result, Err(EngineError::Backend { .. })),
            "{result:?}"
        );
        run_tasks().await;
        assert_eq!(harness.holder_count("a").await, 0);
    });
}

#[test]
fn a_caller_that_leaves_during_the_renewal_holds_nothing() {
    with_harness(SPEC, async |harness| {
        let mut waiter = harness.begin_acquire("a", with_min_hold(10)).unwrap();
        harness.set_latency(BackendOperation::Renew, Duration::from_millis(200));
        harness.jump_clock(Duration::from_secs(6));
        assert!(poll_once(&mut waiter).is_none());

        drop(waiter);
        harness.advance_secs(1).await;
        assert_eq!(harness.holder_count("a").await, 0);
    });
}

#[test]
fn the_min_hold_of_several_keys_counts_from_the_grant_and_outlasts_the_sidecar() {
    with_harness(SPEC, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", SPEC)]);
        let task = two.start_engine();

        let blocker = one.grant("b");
        let waiter = two
            .begin_multi_key_acquire(&["a", "b"], with_min_hold(10))
            .unwrap();
        one.advance_secs(2).await;
        one.release(&blocker.lease_id).await.unwrap();
        two.finish(waiter).await.unwrap();
        task.abort();

        one.advance(Duration::from_millis(9_900)).await;
        assert_eq!(one.holder_count("a").await, 1);
    });
}

#[test]
fn a_slower_server_needs_a_longer_ttl() {
    for (ttl, is_tolerated) in [(10, false), (30, true)] {
        let spec = format!("{{backend: {{memory: {{}}}}, lease: {{ttl: {ttl}s}}}}");
        with_harness(&spec, async |harness| {
            let lease = harness.grant("a").lease_id;
            harness.set_latency(BackendOperation::Renew, Duration::from_secs(5));

            harness.advance_secs(2 * ttl).await;
            assert_eq!(harness.engine.get_lease(&lease).is_ok(), is_tolerated);
        });
    }
}

#[test]
fn a_slow_acquire_does_not_shorten_the_min_hold() {
    with_harness(SPEC, async |harness| {
        harness.set_latency(BackendOperation::Acquire, Duration::from_millis(1_800));
        let waiter = harness.begin_acquire("a", with_min_hold(10)).unwrap();
        harness.finish(waiter).await.unwrap();

        harness
            .script
            .set(BackendOperation::Renew, ScriptedResponse::Hang);
        harness.advance(Duration::from_millis(9_900)).await;
        assert_eq!(harness.holder_count("a").await, 1);
    });
}

#[test]
fn the_retry_of_a_renewal_gets_more_time() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;
        harness.set_latency(BackendOperation::Renew, Duration::from_secs(3));

        harness.advance_secs(11).await;
        harness.engine.get_lease(&lease).unwrap();
    });
}
