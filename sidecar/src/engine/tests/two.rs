//! Tests with multiple sidecars that share one backend.

use std::time::Duration;

use super::bench::{Bench, key, now, on_bench, settings, turns, wait};
use crate::engine::{AcquireOptions, EngineError};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, retain: 60s}}";

#[test]
fn a_retained_hold_goes_to_the_sidecar_that_wants_it_without_delay() {
    on_bench(SPEC, async |one| {
        let two = one.another();
        two.apply(vec![settings("p", SPEC)]);
        let beside = two.start();
        turns().await;

        let used = one.grant("a").lease_id;
        one.engine.release(&used, false).await.unwrap();
        let first = one.grant("a");
        one.engine.release(&first.lease_id, false).await.unwrap();
        assert_eq!(one.holders("a").await, 1, "the hold is retained");

        let mut asked = two.begin("a", wait(9)).unwrap();
        turns().await;
        let granted = now(&mut asked)
            .expect("the grant should not need the clock to advance")
            .unwrap();
        assert!(granted.grants[0].token > first.grants[0].token);
        beside.abort();
    });
}

/// Acquires and releases a key, and returns whether its hold is retained afterwards.
async fn is_kept(bench: &Bench, name: &str) -> bool {
    let mut asked = bench.begin(name, wait(9)).unwrap();
    turns().await;
    let lease = now(&mut asked)
        .expect("the grant should not need the clock to advance")
        .unwrap()
        .lease_id;
    bench.engine.release(&lease, false).await.unwrap();
    turns().await;
    bench.holders(name).await == 1
}

#[test]
fn retention_pauses_while_most_kept_holds_are_wanted_elsewhere() {
    on_bench(SPEC, async |one| {
        let two = one.another();
        two.apply(vec![settings("p", SPEC)]);
        let beside = two.start();
        turns().await;

        let mut kept = Vec::new();
        for number in 0..80 {
            let name = format!("shared/{number}");
            is_kept(&one, &name).await;
            kept.push(is_kept(&one, &name).await);
            is_kept(&two, &name).await;
        }
        assert_eq!(kept[..16], [true; 16]);
        let later = kept[16..].iter().filter(|is_kept| **is_kept).count();
        assert!(later <= 8, "{later} of 64 were retained");

        // An occasional hold is still retained as a sample. On a key that no other sidecar uses,
        // the reuses of that hold turn retention back on.
        for _ in 0..40 {
            is_kept(&one, "own").await;
        }

        for name in ["b", "c", "d"] {
            is_kept(&one, name).await;
            assert!(is_kept(&one, name).await, "{name}");
        }
        beside.abort();
    });
}

#[test]
fn waiters_of_two_sidecars_are_served_in_the_order_in_which_they_came() {
    on_bench(SPEC, async |one| {
        let two = one.another();
        two.apply(vec![settings("p", SPEC)]);
        let beside = two.start();
        turns().await;

        let mut held = one.grant("a").lease_id;
        let mut holder = &one;
        let mut waiters = Vec::new();
        for n in 0..6 {
            let bench = if n % 2 == 0 { &two } else { &one };
            waiters.push((n, bench, bench.begin("a", wait(50)).unwrap()));
            one.pass(Duration::from_millis(100)).await;
        }

        for n in 0..6 {
            holder.engine.release(&held, false).await.unwrap();
            turns().await;
            let ready = |(index, _, waiter): &mut (i32, _, crate::engine::WaiterHandle)| {
                now(waiter).map(|granted| (*index, granted.unwrap().lease_id))
            };
            let served: Vec<_> = waiters.iter_mut().filter_map(ready).collect();
            assert_eq!(served.len(), 1, "round {n}");
            let (index, lease_id) = served[0];
            assert_eq!(index, n);

            let (_, bench, _) = waiters.remove(0);
            holder = bench;
            held = lease_id;
        }
        beside.abort();
    });
}

#[test]
fn a_key_that_another_sidecar_holds_is_shown_as_the_backend_sees_it() {
    on_bench(SPEC, async |one| {
        let two = one.another();
        two.apply(vec![settings("p", SPEC)]);
        let beside = two.start();
        turns().await;
        let granted = one.grant("a");

        let policy = two.policy();
        let info = two.engine.inspect(&policy, &key("a")).await.unwrap();
        assert!(!info.is_local);
        assert_eq!(info.holders.len(), 1);
        assert_eq!(info.holders[0].token, Some(granted.grants[0].token));
        assert!(info.is_confirmed, "the holder's sidecar confirms the use");

        let mut asked = two.begin("a", AcquireOptions::default()).unwrap();
        one.pass(Duration::from_millis(20)).await;
        let Some(Err(EngineError::Held { holder, .. })) = now(&mut asked) else {
            panic!("the key should be held");
        };
        assert_eq!(holder.unwrap().owner.as_str(), "this-pod");

        let free = two.engine.inspect(&policy, &key("b")).await.unwrap();
        assert!(free.holders.is_empty());
        beside.abort();
    });
}

#[test]
fn a_key_with_waiters_is_confirmed_to_be_in_use() {
    on_bench(SPEC, async |one| {
        let two = one.another();
        let three = one.another();
        let mut beside = Vec::new();
        for bench in [&two, &three] {
            bench.apply(vec![settings("p", SPEC)]);
            beside.push(bench.start());
        }
        turns().await;

        let _granted = one.grant("a");
        let _waiting = two.begin("a", wait(50)).unwrap();
        turns().await;

        let policy = three.policy();
        let info = three.engine.inspect(&policy, &key("a")).await.unwrap();
        assert_eq!((info.holders.len(), info.waiters), (1, 1));
        assert!(info.is_confirmed);
        beside.iter().for_each(tokio::task::JoinHandle::abort);
    });
}

#[test]
fn a_hold_that_may_be_idle_is_shown_unconfirmed_and_reading_takes_no_lock() {
    on_bench(SPEC, async |one| {
        let two = one.another();
        two.apply(vec![settings("p", SPEC)]);
        let beside = two.start();
        turns().await;

        for is_confirmed in [true, false] {
            let granted = two.grant("a");
            let info = one.engine.inspect(&one.policy(), &key("a")).await.unwrap();
            assert_eq!((info.holders.len(), info.is_confirmed), (1, is_confirmed));
            assert_eq!(info.holders[0].token, Some(granted.grants[0].token));
            two.engine.release(&granted.lease_id, false).await.unwrap();
        }

        turns().await;
        assert_eq!(one.holders("a").await, 1, "the hold is still retained");
        beside.abort();
    });
}
