//! Tests of `once` runs and of `minHold`.

use std::{pin::pin, sync::Arc, time::Duration};

use pawl_lock::{
    LossReason,
    backend::{CallOutcome, ErrorCategory},
    lease::LockMode,
};
use tokio::time::timeout;

use super::harness::{
    Gate, Harness, ScriptedResponse, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, OnceOptions},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, retain: 60s}}";
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the mark of a successful run lasts.
const MARK_TTL: Duration = Duration::from_secs(20);

/// Returns the options for a `once` run that waits up to `seconds` for its key.
fn once_waiting_secs(seconds: u64) -> AcquireOptions {
    AcquireOptions {
        once: Some(OnceOptions {
            keep: Some(MARK_TTL),
            ..OnceOptions::default()
        }),
        ..wait_secs(seconds)
    }
}

/// Returns the options for a `once` run that does not wait for its key.
fn try_once() -> AcquireOptions {
    once_waiting_secs(0)
}

/// Returns the options for an acquire whose key stays closed for at least `seconds`.
fn min_hold_secs(seconds: u64) -> AcquireOptions {
    AcquireOptions {
        min_hold: Some(Duration::from_secs(seconds)),
        ..AcquireOptions::default()
    }
}

/// Starts a second sidecar on the same store.
fn start_second_sidecar(one: &Harness, spec: &str) -> (Harness, tokio::task::AbortHandle) {
    let two = one.another_sidecar();
    two.apply_policies(vec![settings("p", spec)]);
    let task = two.start_engine().abort_handle();
    (two, task)
}

/// Returns whether a try-lock finds the key held.
async fn is_held(harness: &Harness, name: &str) -> bool {
    let mut waiter = harness
        .begin_acquire(name, AcquireOptions::default())
        .unwrap();
    harness.advance(Duration::from_millis(100)).await;
    match poll_once(&mut waiter).unwrap() {
        Err(EngineError::Held { .. }) => true,
        granted => granted.map(|_| false).unwrap(),
    }
}

#[test]
fn local_and_remote_waiters_find_the_run_done_until_its_mark_expires() {
    with_harness(SPEC, async |one| {
        let (two, _task) = start_second_sidecar(&one, SPEC);
        run_tasks().await;

        let run = one.acquire_now("a", try_once()).unwrap();
        assert!(matches!(
            one.acquire_now("a", try_once()),
            Err(EngineError::Held { .. })
        ));
        let mut waiters = [&one, &two, &one]
            .map(|sidecar| sidecar.begin_acquire("a", once_waiting_secs(9)).unwrap());
        assert!(waiters.iter_mut().all(|waiter| poll_once(waiter).is_none()));
        assert_eq!(waiters[2].waiters_ahead(), Some(1));

        one.engine.mark_done(&run.lease_id, None).await.unwrap();
        one.engine
            .mark_done(&run.lease_id, None)
            .await
            .expect("the call can be repeated");

        let results = futures::future::join_all(waiters);
        let results = timeout(TEST_TIMEOUT, results).await;
        for result in results.expect("all waiters finish without the clock advancing") {
            let token = run.grants[0].token;
            assert!(
                matches!(result, Err(EngineError::Done { run: Some(run), .. }) if run.token == token)
            );
        }
        run_tasks().await;
        assert_eq!(one.holder_count("a").await, 0, "the key is not retained");

        one.jump_clock(Duration::from_secs(1));
        let plain = two.begin_acquire("a", AcquireOptions::default()).unwrap();
        let plain = timeout(TEST_TIMEOUT, plain).await.unwrap().unwrap();
        assert!(matches!(
            one.acquire_now("a", try_once()),
            Err(EngineError::Done { .. })
        ));
        assert!(matches!(
            two.engine.mark_done(&plain.lease_id, None).await,
            Err(EngineError::NotOnce)
        ));
        two.release(&plain.lease_id).await.unwrap();

        one.advance_secs(19).await;
        // The second sidecar has changed the lock record since the first one cached it. The next
        // write of the first sidecar therefore conflicts and may be retried after a backoff, so the
        // grant has to be awaited.
        let again = one.begin_acquire("a", try_once()).unwrap();
        timeout(TEST_TIMEOUT, again).await.unwrap().unwrap();
    });
}

#[test]
fn a_run_that_is_released_or_lost_is_free_again() {
    with_harness(SPEC, async |harness| {
        let failed = harness.acquire_now("a", try_once()).unwrap().lease_id;
        let mut next = harness.begin_acquire("a", once_waiting_secs(9)).unwrap();
        assert!(poll_once(&mut next).is_none());

        harness.release(&failed).await.unwrap();
        assert!(matches!(
            harness.engine.mark_done(&failed, None).await,
            Err(EngineError::Released)
        ));

        let lost = next.await.unwrap().lease_id;
        harness.jump_clock(Duration::from_secs(11));
        assert!(matches!(
            harness.engine.mark_done(&lost, None).await,
            Err(EngineError::Lost { .. })
        ));
        harness
            .begin_acquire("a", once_waiting_secs(9))
            .unwrap()
            .await
            .unwrap();
    });
}

#[test]
fn a_late_mark_is_rejected_while_the_next_runner_holds_the_key() {
    with_harness(SPEC, async |harness| {
        let first = harness.acquire_now("a", try_once()).unwrap().lease_id;
        let mut next = harness.begin_acquire("a", once_waiting_secs(9)).unwrap();
        assert!(poll_once(&mut next).is_none());

        let gate = Arc::new(Gate::default());
        harness.script.set(
            BackendOperation::Mark,
            ScriptedResponse::Delay(Arc::clone(&gate)),
        );
        let mut marking = pin!(harness.engine.mark_done(&first, None));
        assert!(poll_once(&mut marking).is_none());
        harness
            .script
            .set(BackendOperation::Mark, ScriptedResponse::Forward);

        // Simulate that the first runner's stream closes.
        harness.engine.release_now(&first);
        let second = next.await.unwrap().lease_id;

        gate.open();
        let reason = LossReason::NotOwner;
        assert!(
            matches!(marking.await, Err(EngineError::Lost { reason: actual, .. }) if actual == reason)
        );
        harness.engine.mark_done(&second, None).await.unwrap();
    });
}

#[test]
fn a_mark_is_retried_until_it_succeeds_or_the_deadline_is_near() {
    with_harness(SPEC, async |harness| {
        let run = harness.acquire_now("a", try_once()).unwrap().lease_id;
        harness
            .script
            .set(BackendOperation::Mark, ScriptedResponse::DropResponse);
        let engine = harness.engine.clone();
        let mut marking =
            tokio::task::spawn_local(async move { engine.mark_done(&run, None).await });

        harness.advance_secs(5).await;
        assert!(poll_once(&mut marking).is_none());
        harness.advance_secs(8).await;
        let unknown = poll_once(&mut marking).unwrap().unwrap();
        assert!(matches!(unknown, Err(EngineError::Backend { .. })));

        let mut marking = pin!(harness.engine.mark_done(&run, None));
        assert!(poll_once(&mut marking).is_none());
        harness
            .script
            .set(BackendOperation::Mark, ScriptedResponse::Forward);
        harness.advance_secs(2).await;
        assert!(poll_once(&mut marking).is_none());
        harness.advance_secs(1).await;
        marking.await.unwrap();
    });
}

#[test]
fn a_caller_that_leaves_or_cannot_read_the_mark_keeps_no_lease() {
    with_harness(SPEC, async |harness| {
        let failure = ScriptedResponse::Fail(ErrorCategory::Unavailable, CallOutcome::NotApplied);
        harness.script.set(BackendOperation::Mark, failure);
        assert!(matches!(
            harness.acquire_now("a", try_once()),
            Err(EngineError::Backend { .. })
        ));

        let mut cancelled = harness.begin_acquire("b", once_waiting_secs(9)).unwrap();
        assert!(poll_once(&mut cancelled).is_none());
        assert_eq!(harness.holder_count("b").await, 1);

        drop(cancelled);
        run_tasks().await;
        assert_eq!(
            harness.holder_count("a").await + harness.holder_count("b").await,
            0
        );
    });
}

#[test]
fn a_long_min_hold_and_the_shared_mode_are_refused() {
    with_harness(SPEC, async |harness| {
        let max_ttl = settings("p", SPEC).max_ttl.as_duration();
        let refused = harness.begin_acquire("a", min_hold_secs(max_ttl.as_secs() + 1));
        assert!(matches!(
            refused,
            Err(EngineError::Invalid {
                field: "minHold",
                ..
            })
        ));

        for options in [try_once(), min_hold_secs(1)] {
            let mode = LockMode::Shared;
            let refused = harness.begin_acquire("a", AcquireOptions { mode, ..options });
            assert!(matches!(refused, Err(EngineError::NotExclusive)));
        }
    });
}

#[test]
fn min_hold_also_blocks_local_waiters() {
    with_harness(SPEC, async |harness| {
        let job = harness.acquire_now("a", min_hold_secs(15)).unwrap();
        assert_eq!(job.ttl.as_duration(), Duration::from_millis(16_500));
        let mut next = harness.begin_acquire("a", wait_secs(30)).unwrap();

        harness.advance_secs(7).await;
        harness.release(&job.lease_id).await.unwrap();
        harness.advance_secs(8).await;
        assert!(poll_once(&mut next).is_none());

        harness.advance(Duration::from_millis(100)).await;
        poll_once(&mut next).unwrap().unwrap();
    });
}

#[test]
fn the_min_hold_of_a_policy_outlasts_its_sidecar_and_no_lock_delay_follows() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s, minHold: 4s, lockDelay: 9s}}";
    with_harness(spec, async |one| {
        let (two, task) = start_second_sidecar(&one, spec);
        let job = two.grant("a").lease_id;
        two.release(&job).await.unwrap();
        task.abort();

        one.advance_secs(3).await;
        assert!(is_held(&one, "a").await);
        one.advance_secs(1).await;
        assert!(!is_held(&one, "a").await);

        drop(one.begin_acquire("b", AcquireOptions::default()).unwrap());
        assert!(
            !is_held(&one, "b").await,
            "minHold does not apply to a grant that was never taken"
        );
    });
}

#[test]
fn a_release_that_fails_does_not_end_the_min_hold() {
    with_harness(SPEC, async |harness| {
        let job = harness.acquire_now("a", min_hold_secs(4)).unwrap().lease_id;
        let failure = ScriptedResponse::Fail(ErrorCategory::Connection, CallOutcome::Unknown);
        harness.script.set(BackendOperation::Release, failure);

        harness.release(&job).await.unwrap();
        assert!(is_held(&harness, "a").await);

        harness.advance(Duration::from_millis(3_900)).await;
        assert_eq!(harness.holder_count("a").await, 1);
        harness.advance(Duration::from_millis(100)).await;
        assert_eq!(harness.holder_count("a").await, 0);
    });
}

#[test]
fn the_min_hold_of_a_reused_hold_outlasts_the_death_of_its_sidecar() {
    with_harness(SPEC, async |harness| {
        let first = harness.grant("a").lease_id;
        let wait = Some(Duration::from_secs(9));
        let next = harness
            .begin_acquire(
                "a",
                AcquireOptions {
                    wait,
                    ..min_hold_secs(10)
                },
            )
            .unwrap();

        harness.advance_secs(2).await;
        harness.release(&first).await.unwrap();
        let _job = next.await.unwrap();

        harness.script.set_all(&ScriptedResponse::Hang);
        harness.jump_clock(Duration::from_millis(9_990));
        assert_eq!(harness.holder_count("a").await, 1);
    });
}

#[test]
fn a_waiter_that_times_out_during_the_min_hold_finds_the_run_done() {
    with_harness(SPEC, async |harness| {
        let run = harness
            .acquire_now(
                "a",
                AcquireOptions {
                    once: try_once().once,
                    ..min_hold_secs(9)
                },
            )
            .unwrap();
        let mut waiter = harness.begin_acquire("a", once_waiting_secs(2)).unwrap();
        assert!(poll_once(&mut waiter).is_none());

        harness.engine.mark_done(&run.lease_id, None).await.unwrap();
        harness.advance_secs(3).await;
        assert!(matches!(
            poll_once(&mut waiter),
            Some(Err(EngineError::Done { .. }))
        ));
    });
}
