//! Tests that a cancelled waiter never ends up holding a key (invariant: Cancellation).

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::{Context, Wake, Waker},
};

use super::bench::{Answer, Gate, now, on_bench, settings, turns, wait};
use crate::{engine::AcquireOptions, metrics::Operation};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, retain: 0s}}";

/// Only callers that wait have a queue position. Try-locks have none.
#[test]
fn waiters_for_a_held_key_have_a_place_in_the_queue() {
    on_bench("{backend: {memory: {}}}", async |bench| {
        let gate = Arc::new(Gate::default());
        let late = Answer::Late(Arc::clone(&gate));
        bench.script.set(Operation::Acquire, late);
        let mut first = bench.begin("a", wait(9)).unwrap();
        let second = bench.begin("a", wait(9)).unwrap();
        let mut a_try = bench.begin("b", AcquireOptions::default()).unwrap();

        turns().await;
        assert_eq!(first.ahead(), None, "the key may be free");
        assert_eq!((second.ahead(), a_try.ahead()), (Some(1), None));

        gate.open();
        turns().await;
        assert!(now(&mut first).unwrap().is_ok() && now(&mut a_try).unwrap().is_ok());
        assert_eq!(second.ahead(), Some(0));

        let other = bench.another();
        other.apply(vec![settings("p", "{backend: {memory: {}}}")]);
        let engine = other.start();
        let remote_waiter = other.begin("a", wait(9)).unwrap();
        let remote_try_lock = other.begin("a", AcquireOptions::default()).unwrap();
        turns().await;
        assert!(remote_waiter.ahead().is_some());
        assert_eq!(remote_try_lock.ahead(), None);
        engine.abort();
    });
}

#[test]
fn a_waiter_that_left_gives_up_its_place() {
    on_bench(SPEC, async |bench| {
        let held = bench.grant("a");
        let leaver = bench.begin("a", wait(10)).unwrap();
        let mut next = bench.begin("a", wait(10)).unwrap();
        assert_eq!((leaver.ahead(), next.ahead()), (Some(0), Some(1)));

        drop(leaver);
        assert_eq!(next.ahead(), Some(0));

        bench.engine.release(&held.lease_id, false).await.unwrap();
        assert!(now(&mut next).unwrap().is_ok());
    });
}

#[test]
fn a_grant_that_raced_is_released() {
    on_bench(SPEC, async |bench| {
        let gate = Arc::<Gate>::default();
        bench
            .script
            .set(Operation::Acquire, Answer::Late(Arc::clone(&gate)));
        let mut leaver = bench.begin("a", wait(10)).unwrap();
        assert!(now(&mut leaver).is_none());
        turns().await;

        drop(leaver);
        gate.open();
        turns().await;

        assert_eq!(bench.script.calls(Operation::Acquire), 1);
        assert_eq!(bench.holders("a").await, 0);
        assert_eq!(bench.slots(), 0, "the slot was dropped");
        assert_eq!(bench.engine.state().leases.len(), 0);
    });
}

#[test]
fn a_grant_that_is_never_fetched_is_released() {
    on_bench(SPEC, async |bench| {
        drop(bench.begin("a", AcquireOptions::default()).unwrap());
        turns().await;
        assert_eq!(bench.holders("a").await, 0);

        let held = bench.grant("a");
        let leaver = bench.begin("a", wait(10)).unwrap();
        bench.engine.release(&held.lease_id, false).await.unwrap();
        turns().await;
        assert_eq!(
            bench.engine.state().leases.len(),
            1,
            "granted, not yet fetched"
        );

        drop(leaver);
        turns().await;
        assert_eq!(bench.engine.state().leases.len(), 0);
        assert_eq!(bench.holders("a").await, 0);
    });
}

#[test]
fn ten_thousand_waiters_leave_no_state_behind() {
    on_bench(SPEC, async |bench| {
        let held = bench.grant("a");
        let mut waiters: Vec<_> = (0..10_000)
            .map(|_| bench.begin("a", wait(60)).unwrap())
            .collect();
        assert_eq!(bench.engine.overview(&bench.policy()).waiter_count, 10_000);
        assert_eq!(waiters[9_999].ahead(), Some(9_999));
        assert!(
            bench.engine.state().timers.len() < 10,
            "a waiter has no timer of its own"
        );

        bench.engine.release(&held.lease_id, false).await.unwrap();
        let first = now(&mut waiters.remove(0))
            .expect("the first is served")
            .unwrap();

        waiters.truncate(1);
        assert_eq!(bench.engine.overview(&bench.policy()).waiter_count, 1);
        bench.engine.release(&first.lease_id, false).await.unwrap();
        assert!(now(&mut waiters[0]).expect("the second is served").is_ok());

        drop(waiters);
        turns().await;
        assert_eq!(bench.slots(), 1, "the second lease is active");
        let state = bench.engine.state();
        assert!(state.waiters.is_empty());
    });
}

/// A waker that counts how often it is woken.
#[derive(Default)]
struct Wakes(AtomicU32);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_release_wakes_one_of_ten_thousand_waiters() {
    on_bench(SPEC, async |bench| {
        let mut held = bench.grant("a");
        let wakes = Arc::<Wakes>::default();
        let waker = Waker::from(Arc::clone(&wakes));
        let mut waiters: VecDeque<_> = (0..10_000)
            .map(|_| bench.begin("a", wait(60)).unwrap())
            .collect();
        for waiter in &mut waiters {
            let polled = Pin::new(waiter).poll(&mut Context::from_waker(&waker));
            assert!(polled.is_pending());
        }

        for releases in 1..=100 {
            bench.engine.release(&held.lease_id, false).await.unwrap();
            turns().await;
            assert_eq!(wakes.0.load(Ordering::Relaxed), releases);
            held = now(&mut waiters.pop_front().unwrap())
                .expect("the first is served")
                .unwrap();
        }
    });
}
