//! Tests of `once` runs and of `minHold`.

use std::{pin::pin, sync::Arc, time::Duration};

use pawl_lock::{
    LossReason,
    backend::{CallOutcome, ErrorCategory},
    lease::LockMode,
};
use tokio::time::timeout;

use super::bench::{Answer, Bench, Gate, now, on_bench, settings, turns, wait};
use crate::{
    engine::{AcquireOptions, EngineError, Limit},
    metrics::Operation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, retain: 60s}}";
const PATIENCE: Duration = Duration::from_secs(10);

/// Returns the options for a run that waits up to `seconds`, and whose mark lasts 20 s.
fn once(seconds: u64) -> AcquireOptions {
    AcquireOptions {
        keep: Some(Duration::from_secs(20)),
        ..wait(seconds)
    }
}

fn min_hold(seconds: u64) -> AcquireOptions {
    AcquireOptions {
        min_hold: Some(Duration::from_secs(seconds)),
        ..AcquireOptions::default()
    }
}

/// Starts a second sidecar on the same store.
fn beside(one: &Bench, spec: &str) -> (Bench, tokio::task::AbortHandle) {
    let two = one.another();
    two.apply(vec![settings("p", spec)]);
    let task = two.start().abort_handle();
    (two, task)
}

/// Returns whether a try-lock finds the key held.
async fn is_held(bench: &Bench, name: &str) -> bool {
    let mut asked = bench.begin(name, AcquireOptions::default()).unwrap();
    bench.pass(Duration::from_millis(100)).await;
    match now(&mut asked).unwrap() {
        Err(EngineError::Held { .. }) => true,
        granted => granted.map(|_| false).unwrap(),
    }
}

#[test]
fn waiters_here_and_elsewhere_find_the_run_done_until_its_mark_ends() {
    on_bench(SPEC, async |one| {
        let (two, _task) = beside(&one, SPEC);
        turns().await;

        let run = one.try_now("a", once(0)).unwrap();
        assert!(matches!(
            one.try_now("a", once(0)),
            Err(EngineError::Held { .. })
        ));
        let mut waiters = [&one, &two, &one].map(|at| at.begin("a", once(9)).unwrap());
        assert!(waiters.iter_mut().all(|waiter| now(waiter).is_none()));
        assert_eq!(waiters[2].ahead(), Some(1));

        one.engine.finish(&run.lease_id).await.unwrap();
        one.engine
            .finish(&run.lease_id)
            .await
            .expect("the call can be repeated");

        let answers = futures::future::join_all(waiters);
        let answers = timeout(PATIENCE, answers).await;
        for answer in answers.expect("all waiters finish without the clock advancing") {
            let token = run.grants[0].token;
            assert!(matches!(answer, Err(EngineError::Done { mark, .. }) if mark.token == token));
        }
        turns().await;
        assert_eq!(one.holders("a").await, 0, "the key is not retained");

        one.leap(Duration::from_secs(1));
        let plain = two.begin("a", AcquireOptions::default()).unwrap();
        let plain = timeout(PATIENCE, plain).await.unwrap().unwrap();
        assert!(matches!(
            one.try_now("a", once(0)),
            Err(EngineError::Done { .. })
        ));
        assert!(matches!(
            two.engine.finish(&plain.lease_id).await,
            Err(EngineError::NotOnce)
        ));
        two.engine.release(&plain.lease_id, false).await.unwrap();

        one.pass_secs(19).await;
        // The backend retries a write to a stale record after a delay, so the result is not
        // immediate.
        let again = one.begin("a", once(0)).unwrap();
        timeout(PATIENCE, again).await.unwrap().unwrap();
    });
}

#[test]
fn a_run_that_is_released_or_lost_is_free_again() {
    on_bench(SPEC, async |bench| {
        let failed = bench.try_now("a", once(0)).unwrap().lease_id;
        let mut next = bench.begin("a", once(9)).unwrap();
        assert!(now(&mut next).is_none());

        bench.engine.release(&failed, true).await.unwrap();
        assert!(matches!(
            bench.engine.finish(&failed).await,
            Err(EngineError::Released)
        ));

        let lost = next.await.unwrap().lease_id;
        bench.leap(Duration::from_secs(11));
        assert!(matches!(
            bench.engine.finish(&lost).await,
            Err(EngineError::Lost { .. })
        ));
        bench.begin("a", once(9)).unwrap().await.unwrap();
    });
}

#[test]
fn a_mark_that_arrives_after_its_lease_ended_is_not_written_under_the_next_runner() {
    on_bench(SPEC, async |bench| {
        let first = bench.try_now("a", once(0)).unwrap().lease_id;
        let mut next = bench.begin("a", once(9)).unwrap();
        assert!(now(&mut next).is_none());

        let gate = Arc::new(Gate::default());
        bench
            .script
            .set(Operation::Mark, Answer::Late(Arc::clone(&gate)));
        let mut finish = pin!(bench.engine.finish(&first));
        assert!(now(&mut finish).is_none());
        bench.script.set(Operation::Mark, Answer::Pass);

        // Simulate that the first runner's stream closes.
        bench.engine.give_up(&first);
        let second = next.await.unwrap().lease_id;

        gate.open();
        let reason = LossReason::NotOwner;
        assert!(matches!(finish.await, Err(EngineError::Lost { reason: why }) if why == reason));
        bench.engine.finish(&second).await.unwrap();
    });
}

#[test]
fn a_mark_is_repeated_until_it_is_answered_or_the_deadline_is_near() {
    on_bench(SPEC, async |bench| {
        let run = bench.try_now("a", once(0)).unwrap().lease_id;
        bench.script.set(Operation::Mark, Answer::Swallow);
        let engine = bench.engine.clone();
        let mut finish = tokio::task::spawn_local(async move { engine.finish(&run).await });

        bench.pass_secs(5).await;
        assert!(now(&mut finish).is_none());
        bench.pass_secs(8).await;
        let unknown = now(&mut finish).unwrap().unwrap();
        assert!(matches!(unknown, Err(EngineError::Backend { .. })));

        let mut finish = pin!(bench.engine.finish(&run));
        assert!(now(&mut finish).is_none());
        bench.script.set(Operation::Mark, Answer::Pass);
        bench.pass_secs(2).await;
        assert!(now(&mut finish).is_none());
        bench.pass_secs(1).await;
        finish.await.unwrap();
    });
}

#[test]
fn a_caller_that_leaves_or_cannot_read_the_mark_keeps_no_lease() {
    on_bench(SPEC, async |bench| {
        let failure = Answer::Fail(ErrorCategory::Unavailable, CallOutcome::NotApplied);
        bench.script.set(Operation::Mark, failure);
        assert!(matches!(
            bench.try_now("a", once(0)),
            Err(EngineError::Backend { .. })
        ));

        let mut left = bench.begin("b", once(9)).unwrap();
        assert!(now(&mut left).is_none());
        assert_eq!(bench.holders("b").await, 1);

        drop(left);
        turns().await;
        assert_eq!(bench.holders("a").await + bench.holders("b").await, 0);
    });
}

#[test]
fn marks_are_bounded_until_they_end() {
    on_bench(
        "{backend: {memory: {}}, keys: {maxMarks: 1}}",
        async |bench| {
            let run = bench.try_now("a", once(0)).unwrap();
            bench.engine.finish(&run.lease_id).await.unwrap();

            let limit = Limit::MaxMarks;
            assert!(
                matches!(bench.try_now("b", once(0)), Err(EngineError::Limit { limit: at, .. }) if at == limit)
            );
            assert!(matches!(
                bench.try_now("a", once(0)),
                Err(EngineError::Done { .. })
            ));

            bench.leap(Duration::from_secs(20));
            bench.try_now("b", once(0)).unwrap();
        },
    );
}

#[test]
fn times_and_modes_that_do_not_fit_are_refused() {
    on_bench(SPEC, async |bench| {
        let keep = Some(Duration::from_hours(721));
        for (options, wrong) in [
            (AcquireOptions { keep, ..once(0) }, "keep"),
            (min_hold(301), "minHold"),
        ] {
            let refused = bench.begin("a", options);
            assert!(matches!(refused, Err(EngineError::Invalid { field, .. }) if field == wrong));
        }

        for options in [once(0), min_hold(1)] {
            let mode = LockMode::Shared;
            let refused = bench.begin("a", AcquireOptions { mode, ..options });
            assert!(matches!(refused, Err(EngineError::NotExclusive)));
        }
    });
}

#[test]
fn a_key_stays_closed_for_its_min_hold_also_for_local_waiters() {
    on_bench(SPEC, async |bench| {
        let job = bench.try_now("a", min_hold(15)).unwrap();
        assert_eq!(job.ttl.as_duration(), Duration::from_secs(15));
        let mut next = bench.begin("a", wait(30)).unwrap();

        bench.pass_secs(7).await;
        bench.engine.release(&job.lease_id, false).await.unwrap();
        bench.pass_secs(8).await;
        assert!(now(&mut next).is_none());

        bench.pass(Duration::from_millis(100)).await;
        now(&mut next).unwrap().unwrap();
    });
}

#[test]
fn the_min_hold_of_a_policy_outlasts_its_sidecar_and_no_lock_delay_follows() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s, minHold: 4s, lockDelay: 9s}}";
    on_bench(spec, async |one| {
        let (two, task) = beside(&one, spec);
        let job = two.grant("a").lease_id;
        two.engine.release(&job, false).await.unwrap();
        task.abort();

        one.pass_secs(3).await;
        assert!(is_held(&one, "a").await);
        one.pass_secs(1).await;
        assert!(!is_held(&one, "a").await);

        drop(one.begin("b", AcquireOptions::default()).unwrap());
        assert!(
            !is_held(&one, "b").await,
            "minHold does not apply to a grant that was never taken"
        );
    });
}

#[test]
fn a_release_that_fails_does_not_end_the_min_hold() {
    on_bench(SPEC, async |bench| {
        let job = bench.try_now("a", min_hold(4)).unwrap().lease_id;
        let failure = Answer::Fail(ErrorCategory::Connection, CallOutcome::Unknown);
        bench.script.set(Operation::Release, failure);

        bench.engine.release(&job, false).await.unwrap();
        assert!(is_held(&bench, "a").await);

        bench.pass(Duration::from_millis(3_900)).await;
        assert_eq!(bench.holders("a").await, 1);
        bench.pass(Duration::from_millis(100)).await;
        assert_eq!(bench.holders("a").await, 0);
    });
}

#[test]
fn the_min_hold_of_a_reused_hold_outlasts_the_death_of_its_sidecar() {
    on_bench(SPEC, async |bench| {
        let first = bench.grant("a").lease_id;
        let wait = Some(Duration::from_secs(9));
        let next = bench
            .begin(
                "a",
                AcquireOptions {
                    wait,
                    ..min_hold(10)
                },
            )
            .unwrap();

        bench.pass_secs(2).await;
        bench.engine.release(&first, false).await.unwrap();
        let _job = next.await.unwrap();

        bench.script.set_all(&Answer::Silence);
        bench.leap(Duration::from_millis(9_990));
        assert_eq!(bench.holders("a").await, 1);
    });
}

#[test]
fn a_waiter_whose_time_ends_within_the_min_hold_finds_the_run_done() {
    on_bench(SPEC, async |bench| {
        let keep = once(0).keep;
        let run = bench
            .try_now(
                "a",
                AcquireOptions {
                    keep,
                    ..min_hold(9)
                },
            )
            .unwrap();
        let mut waiter = bench.begin("a", once(2)).unwrap();
        assert!(now(&mut waiter).is_none());

        bench.engine.finish(&run.lease_id).await.unwrap();
        bench.pass_secs(3).await;
        assert!(matches!(
            now(&mut waiter),
            Some(Err(EngineError::Done { .. }))
        ));
    });
}
