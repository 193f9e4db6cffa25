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

use super::harness::{
    Gate, ScriptedResponse, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{engine::AcquireOptions, metrics::BackendOperation};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, retain: 0s}}";

/// Only callers that wait have a queue position. Try-locks have none.
#[test]
fn waiters_for_a_held_key_have_a_queue_position() {
    with_harness("{backend: {memory: {}}}", async |harness| {
        let gate = Arc::new(Gate::default());
        let delay = ScriptedResponse::Delay(Arc::clone(&gate));
        harness.script.set(BackendOperation::Acquire, delay);
        let mut first = harness.begin_acquire("a", wait_secs(9)).unwrap();
        let second = harness.begin_acquire("a", wait_secs(9)).unwrap();
        let mut try_lock = harness
            .begin_acquire("b", AcquireOptions::default())
            .unwrap();

        run_tasks().await;
        assert_eq!(first.waiters_ahead(), None, "the key may be free");
        assert_eq!(
            (second.waiters_ahead(), try_lock.waiters_ahead()),
            (Some(1), None)
        );

        gate.open();
        run_tasks().await;
        assert!(
            poll_once(&mut first).unwrap().is_ok() && poll_once(&mut try_lock).unwrap().is_ok()
        );
        assert_eq!(second.waiters_ahead(), Some(0));

        let other = harness.another_sidecar();
        other.apply_policies(vec![settings("p", "{backend: {memory: {}}}")]);
        let engine = other.start_engine();
        let remote_waiter = other.begin_acquire("a", wait_secs(9)).unwrap();
        let remote_try_lock = other.begin_acquire("a", AcquireOptions::default()).unwrap();
        run_tasks().await;
        assert!(remote_waiter.waiters_ahead().is_some());
        assert_eq!(remote_try_lock.waiters_ahead(), None);
        engine.abort();
    });
}

#[test]
fn a_cancelled_waiter_leaves_the_queue() {
    with_harness(SPEC, async |harness| {
        let held = harness.grant("a");
        let cancelled = harness.begin_acquire("a", wait_secs(10)).unwrap();
        let mut next = harness.begin_acquire("a", wait_secs(10)).unwrap();
        assert_eq!(
            (cancelled.waiters_ahead(), next.waiters_ahead()),
            (Some(0), Some(1))
        );

        drop(cancelled);
        assert_eq!(next.waiters_ahead(), Some(0));

        harness.release(&held.lease_id).await.unwrap();
        assert!(poll_once(&mut next).unwrap().is_ok());
    });
}

#[test]
fn a_grant_that_races_with_cancellation_is_released() {
    with_harness(SPEC, async |harness| {
        let gate = Arc::<Gate>::default();
        harness.script.set(
            BackendOperation::Acquire,
            ScriptedResponse::Delay(Arc::clone(&gate)),
        );
        let mut cancelled = harness.begin_acquire("a", wait_secs(10)).unwrap();
        assert!(poll_once(&mut cancelled).is_none());
        run_tasks().await;

        drop(cancelled);
        gate.open();
        run_tasks().await;

        assert_eq!(harness.script.calls(BackendOperation::Acquire), 1);
        assert_eq!(harness.holder_count("a").await, 0);
        assert_eq!(harness.slot_count(), 0, "the slot was dropped");
        assert_eq!(harness.engine.state().leases.len(), 0);
    });
}

#[test]
fn a_grant_that_is_never_fetched_is_released() {
    with_harness(SPEC, async |harness| {
        drop(
            harness
                .begin_acquire("a", AcquireOptions::default())
                .unwrap(),
        );
        run_tasks().await;
        assert_eq!(harness.holder_count("a").await, 0);

        let held = harness.grant("a");
        let cancelled = harness.begin_acquire("a", wait_secs(10)).unwrap();
        harness.release(&held.lease_id).await.unwrap();
        run_tasks().await;
        assert_eq!(
            harness.engine.state().leases.len(),
            1,
            "granted, not yet fetched"
        );

        drop(cancelled);
        run_tasks().await;
        assert_eq!(harness.engine.state().leases.len(), 0);
        assert_eq!(harness.holder_count("a").await, 0);
    });
}

#[test]
fn ten_thousand_waiters_leave_no_state_behind() {
    with_harness(SPEC, async |harness| {
        let held = harness.grant("a");
        let mut waiters: Vec<_> = (0..10_000)
            .map(|_| harness.begin_acquire("a", wait_secs(60)).unwrap())
            .collect();
        assert_eq!(harness.overview().waiter_count, 10_000);
        assert_eq!(waiters[9_999].waiters_ahead(), Some(9_999));
        assert!(
            harness.engine.state().timers.len() < 10,
            "a waiter has no timer of its own"
        );

        harness.release(&held.lease_id).await.unwrap();
        let first = poll_once(&mut waiters.remove(0))
            .expect("the first is served")
            .unwrap();

        waiters.truncate(1);
        assert_eq!(harness.overview().waiter_count, 1);
        harness.release(&first.lease_id).await.unwrap();
        assert!(
            poll_once(&mut waiters[0])
                .expect("the second is served")
                .is_ok()
        );

        drop(waiters);
        run_tasks().await;
        assert_eq!(harness.slot_count(), 1, "the second lease is active");
        let state = harness.engine.state();
        assert!(state.waiters.is_empty());
    });
}

/// A waker that counts how often it is woken.
#[derive(Default)]
struct WakeCounter(AtomicU32);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_release_wakes_one_of_ten_thousand_waiters() {
    with_harness(SPEC, async |harness| {
        let mut held = harness.grant("a");
        let wakes = Arc::<WakeCounter>::default();
        let waker = Waker::from(Arc::clone(&wakes));
        let mut waiters: VecDeque<_> = (0..10_000)
            .map(|_| harness.begin_acquire("a", wait_secs(60)).unwrap())
            .collect();
        for waiter in &mut waiters {
            let polled = Pin::new(waiter).poll(&mut Context::from_waker(&waker));
            assert!(polled.is_pending());
        }

        for releases in 1..=100 {
            harness.release(&held.lease_id).await.unwrap();
            run_tasks().await;
            assert_eq!(wakes.0.load(Ordering::Relaxed), releases);
            held = poll_once(&mut waiters.pop_front().unwrap())
                .expect("the first is served")
                .unwrap();
        }
    });
}
