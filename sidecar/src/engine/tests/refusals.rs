//! Tests of the reasons for refusals, and of callers that skip a held key (invariant: No silent
//! failure).

use std::time::Duration;

use pawl_lock::{
    backend::{BusyReason, CallOutcome, ErrorCategory},
    lease::LockMode,
};

use super::harness::{
    Harness, ScriptedResponse, key, poll_once, run_tasks, settings, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, WaiterHandle},
    metrics::BackendOperation,
};

fn skip_if_held() -> AcquireOptions {
    AcquireOptions {
        skips_if_held: true,
        ..AcquireOptions::default()
    }
}

/// Returns the key and the reason for which a waiter has been refused.
fn refusal(waiter: &mut WaiterHandle) -> (String, BusyReason) {
    match poll_once(waiter) {
        Some(Err(EngineError::Held { key, reason, .. })) => (key.to_string(), reason),
        other => panic!("expected a busy key, found {other:?}"),
    }
}

/// Asserts that each sidecar refuses the key `a` in both modes for this reason, and that its
/// inspection agrees.
async fn expect_reason(sidecars: [&Harness; 2], reason: BusyReason) {
    for sidecar in sidecars {
        for mode in [LockMode::Exclusive, LockMode::Shared] {
            let options = AcquireOptions {
                mode,
                ..AcquireOptions::default()
            };
            let mut waiter = sidecar.begin_acquire("a", options).unwrap();
            sidecar.advance(Duration::from_millis(50)).await;
            assert_eq!(refusal(&mut waiter).1, reason, "{mode}");
        }

        let info = sidecar.engine.inspect(&sidecar.policy(), &key("a")).await;
        assert_eq!(info.unwrap().reason, Some(reason));
    }
}

#[test]
fn all_sidecars_agree_that_a_key_is_held_and_then_in_its_lock_delay() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s, lockDelay: 5s}}";
    with_harness(spec, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", spec)]);
        let driver = two.start_engine();
        run_tasks().await;

        let options = AcquireOptions {
            max_hold: Some(Duration::from_secs(2)),
            ..AcquireOptions::default()
        };
        one.acquire_now("a", options).unwrap();
        expect_reason([&one, &two], BusyReason::Held).await;

        // The lease ends, but the hold remains at the backend.
        one.advance_secs(2).await;
        expect_reason([&one, &two], BusyReason::LockDelay).await;

        let mut skipper = two.begin_acquire("a", skip_if_held()).unwrap();
        one.advance_secs(5).await;
        poll_once(&mut skipper).unwrap().unwrap();
        driver.abort();
    });
}

#[test]
fn all_sidecars_agree_that_a_key_is_in_its_min_hold() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s}}";
    with_harness(spec, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", spec)]);
        let driver = two.start_engine();
        run_tasks().await;

        let options = AcquireOptions {
            min_hold: Some(Duration::from_secs(5)),
            ..AcquireOptions::default()
        };
        let lease = one.acquire_now("a", options).unwrap().lease_id;
        one.release(&lease).await.unwrap();
        expect_reason([&one, &two], BusyReason::MinHold).await;

        let mut skipper = two.begin_acquire("a", skip_if_held()).unwrap();
        run_tasks().await;
        assert_eq!(refusal(&mut skipper).1, BusyReason::MinHold);

        one.advance_secs(5).await;
        let info = two.engine.inspect(&two.policy(), &key("a")).await;
        assert_eq!(info.unwrap().reason, None);
        driver.abort();
    });
}

#[test]
fn a_caller_of_several_keys_skips_if_one_is_held_and_keeps_none() {
    with_harness("{backend: {memory: {}}}", async |harness| {
        harness.grant("b");

        let mut skipper = harness
            .begin_multi_key_acquire(&["a", "b"], skip_if_held())
            .unwrap();
        assert_eq!(refusal(&mut skipper), ("b".to_owned(), BusyReason::Held));
        run_tasks().await;
        harness.grant("a");
    });
}

#[test]
fn skipping_waits_for_two_ttls_and_the_lock_delay_but_not_beyond_max_wait() {
    let cases = [
        ("lease: {ttl: 3s, lockDelay: 2s}", false, 8),
        ("lease: {ttl: 3s}, acquire: {maxWait: 4s}", false, 4),
        ("lease: {ttl: 3s}, acquire: {maxWait: 4s}", true, 6),
    ];

    for (fields, is_attached, seconds) in cases {
        with_harness(
            &format!("{{backend: {{memory: {{}}}}, {fields}}}"),
            async |harness| {
                let failure =
                    ScriptedResponse::Fail(ErrorCategory::Unavailable, CallOutcome::NotApplied);
                harness.script.set(BackendOperation::Acquire, failure);
                let options = AcquireOptions {
                    is_attached,
                    ..skip_if_held()
                };
                let mut skipper = harness.begin_acquire("a", options).unwrap();

                harness
                    .advance(Duration::from_millis(seconds * 1_000 - 50))
                    .await;
                assert!(poll_once(&mut skipper).is_none(), "{fields}");
                harness.advance(Duration::from_millis(100)).await;
                let result = poll_once(&mut skipper);
                assert!(
                    matches!(result, Some(Err(EngineError::Backend { .. }))),
                    "{fields}: {result:?}"
                );
            },
        );
    }
}
