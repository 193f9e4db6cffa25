//! Tests with multiple sidecars that share one backend.

use std::time::Duration;

use super::harness::{Harness, key, poll_once, run_tasks, settings, wait_secs, with_harness};
use crate::engine::{AcquireOptions, EngineError};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, retain: 60s}}";

#[test]
fn a_retained_hold_goes_to_the_sidecar_that_wants_it_without_delay() {
    with_harness(SPEC, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", SPEC)]);
        let driver = two.start_engine();
        run_tasks().await;

        // A hold is retained only from the second use of its key.
        let used = one.grant("a").lease_id;
        one.release(&used).await.unwrap();
        let first = one.grant("a");
        one.release(&first.lease_id).await.unwrap();
        assert_eq!(one.holder_count("a").await, 1, "the hold is retained");

        let mut waiter = two.begin_acquire("a", wait_secs(9)).unwrap();
        run_tasks().await;
        let granted = poll_once(&mut waiter)
            .expect("the grant should not need the clock to advance")
            .unwrap();
        assert!(granted.grants[0].token > first.grants[0].token);
        driver.abort();
    });
}

/// Acquires and releases a key, and returns whether its hold is retained afterwards.
async fn acquire_and_check_retained(harness: &Harness, name: &str) -> bool {
    let mut waiter = harness.begin_acquire(name, wait_secs(9)).unwrap();
    run_tasks().await;
    let lease = poll_once(&mut waiter)
        .expect("the grant should not need the clock to advance")
        .unwrap()
        .lease_id;
    harness.release(&lease).await.unwrap();
    run_tasks().await;
    harness.holder_count(name).await == 1
}

#[test]
fn retention_pauses_while_other_sidecars_want_most_retained_holds() {
    with_harness(SPEC, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", SPEC)]);
        let driver = two.start_engine();
        run_tasks().await;

        let mut retained = Vec::new();
        for number in 0..80 {
            let name = format!("shared/{number}");
            acquire_and_check_retained(&one, &name).await;
            retained.push(acquire_and_check_retained(&one, &name).await);
            acquire_and_check_retained(&two, &name).await;
        }
        assert_eq!(retained[..16], [true; 16]);
        let later = retained[16..]
            .iter()
            .filter(|is_retained| **is_retained)
            .count();
        assert!(later <= 8, "{later} of 64 were retained");

        // An occasional hold is still retained as a sample. On a key that no other sidecar uses,
        // the reuses of that hold turn retention back on.
        for _ in 0..40 {
            acquire_and_check_retained(&one, "own").await;
        }

        for name in ["b", "c", "d"] {
            acquire_and_check_retained(&one, name).await;
            assert!(acquire_and_check_retained(&one, name).await, "{name}");
        }
        driver.abort();
    });
}

#[test]
fn waiters_of_two_sidecars_are_served_in_arrival_order() {
    with_harness(SPEC, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", SPEC)]);
        let driver = two.start_engine();
        run_tasks().await;

        let mut held = one.grant("a").lease_id;
        let mut holder = &one;
        let mut waiters = Vec::new();
        for n in 0..6 {
            let harness = if n % 2 == 0 { &two } else { &one };
            waiters.push((
                n,
                harness,
                harness.begin_acquire("a", wait_secs(50)).unwrap(),
            ));
            one.advance(Duration::from_millis(100)).await;
        }

        for n in 0..6 {
            holder.release(&held).await.unwrap();
            run_tasks().await;
            let ready = |(index, _, waiter): &mut (i32, _, crate::engine::WaiterHandle)| {
                poll_once(waiter).map(|granted| (*index, granted.unwrap().lease_id))
            };
            let served: Vec<_> = waiters.iter_mut().filter_map(ready).collect();
            assert_eq!(served.len(), 1, "round {n}");
            let (index, lease_id) = served[0];
            assert_eq!(index, n);

            let (_, harness, _) = waiters.remove(0);
            holder = harness;
            held = lease_id;
        }
        driver.abort();
    });
}

#[test]
fn a_key_held_by_another_sidecar_is_inspected_at_the_backend() {
    with_harness(SPEC, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", SPEC)]);
        let driver = two.start_engine();
        run_tasks().await;
        let granted = one.grant("a");

        let policy = two.policy();
        let info = two.engine.inspect(&policy, &key("a")).await.unwrap();
        assert!(!info.is_local);
        assert_eq!(info.holders.len(), 1);
        assert_eq!(info.holders[0].token, Some(granted.grants[0].token));
        assert!(info.is_certain, "the holder's sidecar confirms the use");

        let mut waiter = two.begin_acquire("a", AcquireOptions::default()).unwrap();
        one.advance(Duration::from_millis(20)).await;
        let Some(Err(EngineError::Held { holder, .. })) = poll_once(&mut waiter) else {
            panic!("the key should be held");
        };
        assert_eq!(holder.unwrap().owner.as_str(), "this-pod");

        let free = two.engine.inspect(&policy, &key("b")).await.unwrap();
        assert!(free.holders.is_empty());
        driver.abort();
    });
}

#[test]
fn a_key_with_waiters_is_certain_to_be_in_use() {
    with_harness(SPEC, async |one| {
        let two = one.another_sidecar();
        let three = one.another_sidecar();
        let mut drivers = Vec::new();
        for harness in [&two, &three] {
            harness.apply_policies(vec![settings("p", SPEC)]);
            drivers.push(harness.start_engine());
        }
        run_tasks().await;

        let _granted = one.grant("a");
        let _waiting = two.begin_acquire("a", wait_secs(50)).unwrap();
        run_tasks().await;

        let policy = three.policy();
        let info = three.engine.inspect(&policy, &key("a")).await.unwrap();
        assert_eq!((info.holders.len(), info.waiters), (1, 1));
        assert!(info.is_certain);
        drivers.iter().for_each(tokio::task::JoinHandle::abort);
    });
}

#[test]
fn a_possibly_idle_hold_is_unconfirmed_and_inspecting_takes_no_lock() {
    with_harness(SPEC, async |one| {
        let two = one.another_sidecar();
        two.apply_policies(vec![settings("p", SPEC)]);
        let driver = two.start_engine();
        run_tasks().await;

        // The second hold on the key may be retained without a lease, so another sidecar cannot
        // confirm that the key is in use.
        for is_certain in [true, false] {
            let granted = two.grant("a");
            let info = one.engine.inspect(&one.policy(), &key("a")).await.unwrap();
            assert_eq!((info.holders.len(), info.is_certain), (1, is_certain));
            assert_eq!(info.holders[0].token, Some(granted.grants[0].token));
            two.release(&granted.lease_id).await.unwrap();
        }

        run_tasks().await;
        assert_eq!(one.holder_count("a").await, 1, "the hold is still retained");
        driver.abort();
    });
}
