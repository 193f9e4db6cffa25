//! Tests of what follows the end of a lease: how long its key stays closed, and what is reported.

use std::time::Duration;

use pawl_lock::{
    BackendError,
    backend::{BusyReason, CallOutcome, ErrorCategory},
    lease::LockMode,
};

use super::harness::{
    Harness, ScriptedResponse, key, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseInfo, OnceOptions},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 20s, lockDelay: 1s, retain: 0s}}";

fn start_run(harness: &Harness) -> LeaseInfo {
    let once = OnceOptions {
        keep: Some(Duration::from_mins(1)),
        ..OnceOptions::default()
    };
    let options = AcquireOptions {
        once: Some(once),
        ..wait_secs(0)
    };
    harness.acquire_now("a", options).unwrap()
}

fn break_lease(harness: &Harness, lease: &LeaseInfo) {
    let (policy, token) = (harness.policy(), lease.grants[0].token);
    let broken = harness
        .engine
        .break_lease(&policy, &key("a"), token, "test");
    broken.unwrap();
}

/// Returns how long the next caller waits for the key `a`, and releases its lease.
async fn time_until_free(harness: &Harness) -> Duration {
    let started_at = harness.engine.clock().now();
    let waiter = harness.begin_acquire("a", wait_secs(30)).unwrap();
    let lease = harness.finish(waiter).await.unwrap();
    harness.release(&lease.lease_id).await.unwrap();
    harness.engine.clock().now().saturating_since(started_at)
}

fn start_other_sidecar(harness: &Harness) -> Harness {
    let other = harness.another_sidecar();
    other.apply_policies(vec![settings("p", SPEC)]);
    other.start_engine();
    other
}

#[test]
fn the_lock_delay_after_a_break_runs_from_any_release_of_the_owner() {
    with_harness(SPEC, async |harness| {
        for release in ["plain", "done", "gave up"] {
            let run = start_run(&harness);
            break_lease(&harness, &run);
            harness.advance_secs(2).await;

            let (engine, id) = (&harness.engine, &run.lease_id);
            let error = match release {
                "plain" => engine.release(id).await.unwrap_err(),
                "done" => engine.mark_done(id, None).await.unwrap_err(),
                _ => engine.give_up(id),
            };
            assert!(matches!(error, EngineError::Lost { .. }), "{error:?}");
            assert_eq!(time_until_free(&harness).await.as_secs(), 1, "{release}");
        }
    });
}

#[test]
fn a_loss_that_the_mark_finds_is_counted() {
    with_harness(SPEC, async |harness| {
        let run = start_run(&harness).lease_id;
        harness.delete_hold("a").await;

        let error = harness.engine.mark_done(&run, None).await.unwrap_err();
        assert!(matches!(error, EngineError::Lost { .. }), "{error:?}");
        let losses = harness.metric_lines("pawl_leases_lost_total");
        let is_counted = |line: &String| line.contains("not_owner") && line.ends_with(" 1");
        assert!(losses.iter().any(is_counted), "{losses:?}");
    });
}

#[test]
fn clocks_that_disagree_refuse_a_min_hold_and_leave_the_key_free() {
    with_harness(SPEC, async |harness| {
        let error = BackendError::not_applied(ErrorCategory::Unsafe, "the clocks differ");
        *harness.script.clock_error.lock().unwrap() = Some(error);

        let options = AcquireOptions {
            min_hold: Some(Duration::from_secs(10)),
            ..wait_secs(0)
        };
        let refusal = harness.acquire_now("a", options).unwrap_err();
        assert_eq!(refusal.to_string(), "the clocks differ");
        assert_eq!(time_until_free(&harness).await, Duration::ZERO);
    });
}

#[test]
fn only_an_orderly_release_has_no_lock_delay() {
    with_harness(SPEC, async |harness| {
        harness.release(&harness.grant("a").lease_id).await.unwrap();
        assert_eq!(time_until_free(&harness).await, Duration::ZERO);

        harness
            .engine
            .release_with_delay(&harness.grant("a").lease_id);
        assert_eq!(time_until_free(&harness).await.as_secs(), 1);

        harness.engine.give_up(&harness.grant("a").lease_id);
        assert_eq!(time_until_free(&harness).await.as_secs(), 1);
    });
}

#[test]
fn other_sidecars_see_the_lock_delay_of_a_shared_lease_once_nobody_uses_the_key() {
    with_harness(SPEC, async |harness| {
        let other = start_other_sidecar(&harness);
        let reason = async || {
            run_tasks().await;
            let info = other.engine.inspect(&other.policy(), &key("a")).await;
            info.unwrap().reason
        };
        let shared = AcquireOptions {
            mode: LockMode::Shared,
            ..wait_secs(5)
        };
        let [lost, used] = [(); 2].map(|()| harness.acquire_now("a", shared.clone()).unwrap());

        harness.engine.release_with_delay(&lost.lease_id);
        assert_eq!(reason().await, Some(BusyReason::Held));
        harness.release(&used.lease_id).await.unwrap();
        assert_eq!(reason().await, Some(BusyReason::LockDelay));

        let next = harness.begin_acquire("a", shared).unwrap();
        harness.finish(next).await.unwrap();
        assert_eq!(reason().await, Some(BusyReason::Held));
    });
}

#[test]
fn a_refusal_has_the_token_of_the_current_lease_or_none() {
    with_harness(SPEC, async |harness| {
        let other = start_other_sidecar(&harness);
        let first = harness.grant("a");
        let second = harness.begin_acquire("a", wait_secs(5)).unwrap();
        harness.release(&first.lease_id).await.unwrap();
        let token = second.await.unwrap().grants[0].token;
        assert_eq!(token.millis(), first.grants[0].token.millis());

        for (sidecar, expected) in [(&harness, Some(token)), (&other, None)] {
            let caller = sidecar.begin_acquire("a", wait_secs(0)).unwrap();
            let Err(EngineError::Held { holder, .. }) = sidecar.finish(caller).await else {
                panic!("the key should be held");
            };
            assert_eq!(holder.unwrap().token, expected);
        }
    });
}

#[test]
fn a_lease_whose_renewals_were_refused_is_lost_with_their_error() {
    with_harness(SPEC, async |harness| {
        let [given_up, expired] = ["a", "b"].map(|name| harness.grant(name).lease_id);
        let refusal = ScriptedResponse::Fail(ErrorCategory::Config, CallOutcome::NotApplied);
        harness.script.set(BackendOperation::Renew, refusal);

        harness.advance_secs(15).await;
        let first = harness.engine.give_up(&given_up);
        harness.advance_secs(5).await;
        let second = harness.engine.get_lease(&expired).unwrap_err();

        for error in [first, second] {
            let has_cause = matches!(error, EngineError::Lost { cause: Some(_), .. });
            assert!(has_cause, "{error:?}");
        }
    });
}

#[test]
fn a_waiter_knows_for_as_long_as_its_calls_fail() {
    with_harness(SPEC, async |harness| {
        let other = start_other_sidecar(&harness);
        other.grant("a");
        let refusal = ScriptedResponse::Fail(ErrorCategory::Full, CallOutcome::NotApplied);
        harness.script.set(BackendOperation::Acquire, refusal);

        let mut waiter = harness.begin_acquire("a", wait_secs(30)).unwrap();
        assert!(poll_once(&mut waiter).is_none());
        assert!(waiter.blocking_error().is_some());

        let script = &harness.script;
        script.set(BackendOperation::Acquire, ScriptedResponse::Forward);
        harness.advance_secs(3).await;
        assert!(waiter.blocking_error().is_none());
    });
}
