//! Tests of multi-key leases, which are granted either all of their keys or none.

use std::time::Duration;

use pawl_lock::{LossReason, lease::RenewMode};

use super::harness::{Harness, key, poll_once, run_tasks, wait_secs, with_harness};
use crate::engine::{AcquireOptions, EngineError, FieldError, LeaseEvent, MAX_KEYS};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, retain: 0s}}";

#[test]
fn all_keys_are_granted_as_one_lease_in_bytewise_order() {
    with_harness(SPEC, async |harness| {
        let granted = poll_once(
            &mut harness
                .begin_multi_key_acquire(&["b", "a/1", "a"], AcquireOptions::default())
                .unwrap(),
        );
        let granted = granted.unwrap().unwrap();

        let keys: Vec<&str> = granted
            .grants
            .iter()
            .map(|grant| grant.key.as_str())
            .collect();
        assert_eq!(keys, ["a", "a/1", "b"]);
        for name in keys {
            assert!(
                harness
                    .acquire_now(name, AcquireOptions::default())
                    .is_err(),
                "{name} is held"
            );
        }

        harness.advance_secs(10).await;
        assert_eq!(
            harness.engine.get_lease(&granted.lease_id).unwrap().grants,
            granted.grants
        );

        harness.release(&granted.lease_id).await.unwrap();
        harness.advance_secs(2).await;
        assert_eq!(harness.slot_count(), 0);
    });
}

#[test]
fn no_key_is_kept_when_one_is_refused() {
    with_harness(SPEC, async |harness| {
        let _b = harness.grant("b");

        let refused = poll_once(
            &mut harness
                .begin_multi_key_acquire(&["c", "a", "b"], AcquireOptions::default())
                .unwrap(),
        );
        let Some(Err(EngineError::Held { key: held, .. })) = refused else {
            panic!("{refused:?}");
        };
        assert_eq!(held, key("b"));

        run_tasks().await;
        assert_eq!(harness.holder_count("a").await, 0);
        harness.grant("a");
        harness.grant("c");
    });
}

#[test]
fn a_partial_acquire_that_is_cancelled_releases_its_keys() {
    with_harness(SPEC, async |harness| {
        let b = harness.grant("b");
        let mut partial = harness
            .begin_multi_key_acquire(&["a", "b", "c"], wait_secs(10))
            .unwrap();
        assert!(poll_once(&mut partial).is_none());
        assert_eq!(harness.holder_count("a").await, 1);

        drop(partial);
        run_tasks().await;
        assert_eq!(harness.holder_count("a").await, 0);

        harness.release(&b.lease_id).await.unwrap();
        run_tasks().await;
        assert_eq!(harness.slot_count(), 0);
        let state = harness.engine.state();
        assert_eq!(state.slots.holder_count(), 0);
        assert!(state.waiters.is_empty());
    });
}

#[test]
fn the_wait_time_covers_all_keys_together() {
    with_harness(SPEC, async |harness| {
        let a = harness.grant("a");
        let _b = harness.grant("b");
        let mut waiter = harness
            .begin_multi_key_acquire(&["a", "b"], wait_secs(2))
            .unwrap();

        harness.advance(Duration::from_millis(1_500)).await;
        harness.release(&a.lease_id).await.unwrap();
        harness.advance(Duration::from_millis(400)).await;
        assert!(
            poll_once(&mut waiter).is_none(),
            "the acquire is waiting for b"
        );

        harness.advance(Duration::from_millis(200)).await;
        assert!(matches!(
            poll_once(&mut waiter),
            Some(Err(EngineError::Held { .. }))
        ));
    });
}

#[test]
fn acquired_keys_are_renewed_while_a_manually_renewing_owner_waits() {
    with_harness(SPEC, async |harness| {
        let b = harness.grant("b");
        let options = AcquireOptions {
            renew: Some(RenewMode::Manual),
            ..wait_secs(20)
        };
        let mut waiter = harness
            .begin_multi_key_acquire(&["a", "b"], options)
            .unwrap();

        harness.advance_secs(10).await;
        assert!(poll_once(&mut waiter).is_none());

        harness.release(&b.lease_id).await.unwrap();
        let granted = poll_once(&mut waiter).unwrap().unwrap();
        let remaining = granted.deadline.remaining(harness.engine.clock().now());
        assert!(remaining > Duration::from_millis(1_900), "{remaining:?}");

        harness.advance_secs(4).await;
        let lost = harness.engine.get_lease(&granted.lease_id);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::NotRenewed,
                    ..
                })
            ),
            "{lost:?}"
        );
    });
}

#[test]
fn the_loss_of_one_key_is_the_loss_of_all() {
    with_harness(SPEC, async |harness| {
        let granted = poll_once(
            &mut harness
                .begin_multi_key_acquire(&["a", "b"], AcquireOptions::default())
                .unwrap(),
        );
        let granted = granted.unwrap().unwrap();
        let mut events = harness.engine.subscribe(&granted.lease_id).unwrap();

        // Revoke the second key directly in its slot.
        let second_key = {
            let state = harness.engine.state();
            let lease = state.leases.get(&granted.lease_id).unwrap();
            lease.keys.as_slice()[1].clone()
        };
        {
            let now = harness.engine.clock().now();
            let mut state = harness.engine.state();
            let reason = LossReason::NotOwner;
            let lease = second_key.lease;
            let revoke = pawl_lock::slot::SlotEvent::Revoke { lease, reason };
            state.slots.push(second_key.slot, revoke);
            state.settle(now);
        }

        assert_eq!(
            events.next().await,
            Some(LeaseEvent::Lost {
                reason: LossReason::NotOwner
            })
        );

        let held = harness.engine.state().slots.holder_count();
        assert_eq!(held, 0, "the other key was revoked too");
        for key in ["a", "b"] {
            let refused = harness.acquire_now(key, AcquireOptions::default());
            assert!(
                matches!(refused, Err(EngineError::Held { .. })),
                "the keys stay closed until the reported expiry: {refused:?}"
            );
        }

        // The release reports the loss, and frees both keys.
        let lost = harness.release(&granted.lease_id).await;
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::NotOwner,
                    ..
                })
            ),
            "{lost:?}"
        );
        harness.grant("a");
        harness.grant("b");
    });
}

#[test]
fn removing_the_policy_fails_a_partial_acquire() {
    with_harness(SPEC, async |harness| {
        let _b = harness.grant("b");
        let mut partial = harness
            .begin_multi_key_acquire(&["a", "b"], wait_secs(10))
            .unwrap();
        assert_eq!(harness.holder_count("a").await, 1);

        harness.apply_policies(vec![]);
        assert!(matches!(
            poll_once(&mut partial),
            Some(Err(EngineError::UnknownPolicy { .. }))
        ));

        run_tasks().await;
        assert_eq!(harness.holder_count("a").await, 0);
    });
}

#[test]
fn the_limit_of_held_keys_applies_once_to_all_keys_of_a_request() {
    let spec = "{backend: {memory: {}}, lease: {retain: 0s}, keys: {maxHeld: 2}}";
    with_harness(spec, async |harness| {
        let begin = |keys| harness.begin_multi_key_acquire(keys, wait_secs(9));
        let refused = begin(&["a", "b", "c"]).map(drop);
        assert!(
            matches!(refused, Err(EngineError::LimitReached { .. })),
            "{refused:?}"
        );

        // Another key takes the room that the waiter was admitted for.
        let first = begin(&["a"]).unwrap().await.unwrap();
        let waiter = begin(&["a", "b"]).unwrap();
        begin(&["c"]).unwrap().await.unwrap();

        harness.engine.release(&first.lease_id).await.unwrap();
        waiter.await.unwrap();
    });
}

#[test]
fn callers_that_list_keys_in_opposite_orders_do_not_deadlock() {
    with_harness(SPEC, async |harness| {
        let rounds = 200;
        let caller = |harness: Harness, names: [&'static str; 3]| async move {
            for _ in 0..rounds {
                let granted = harness
                    .begin_multi_key_acquire(&names, wait_secs(30))
                    .unwrap()
                    .await
                    .unwrap();
                tokio::task::yield_now().await;
                harness.release(&granted.lease_id).await.unwrap();
            }
        };

        let mut callers = tokio::task::JoinSet::new();
        for names in [
            ["a", "b", "c"],
            ["c", "b", "a"],
            ["b", "c", "a"],
            ["c", "a", "b"],
        ] {
            callers.spawn_local(caller(harness.clone(), names));
        }

        // The engine's clock does not advance, so no wait times out and a deadlock would hang here.
        let all = tokio::time::timeout(Duration::from_mins(1), callers.join_all());
        assert!(all.await.is_ok(), "deadlock");
        run_tasks().await;
        assert_eq!(harness.slot_count(), 0);
    });
}

#[test]
fn keys_are_validated_before_any_is_acquired() {
    with_harness(
        "{backend: {memory: {}}, keys: {allow: [\"a/*\"]}}",
        async |harness| {
            let begin_error = |names: &[&str]| {
                harness
                    .begin_multi_key_acquire(names, AcquireOptions::default())
                    .unwrap_err()
            };
            let problem = |error: EngineError| match error {
                EngineError::Invalid {
                    field: "keys",
                    problem,
                } => problem,
                other => panic!("{other}"),
            };

            assert_eq!(problem(begin_error(&[])), FieldError::Empty);
            assert_eq!(problem(begin_error(&["a/1", "a/1"])), FieldError::Duplicate);
            let many: Vec<String> = (0..=MAX_KEYS).map(|n| format!("a/{n}")).collect();
            let many: Vec<&str> = many.iter().map(String::as_str).collect();
            assert_eq!(
                problem(begin_error(&many)),
                FieldError::TooMany { max: MAX_KEYS }
            );
            assert!(matches!(
                begin_error(&["a/1", "b"]),
                EngineError::KeyNotAllowed { .. }
            ));
            assert_eq!(harness.slot_count(), 0);

            let largest = poll_once(
                &mut harness
                    .begin_multi_key_acquire(&many[1..], AcquireOptions::default())
                    .unwrap(),
            );
            assert_eq!(largest.unwrap().unwrap().grants.len(), MAX_KEYS);
        },
    );
}
