//! Tests of occurrences, of `keep`, and of reading and forgetting marks.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::join_all;
use pawl_lock::{
    Occurrence,
    backend::{CallOutcome, ErrorCategory},
    mark::{BURST_WINDOW, MAX_OCCURRENCES},
};

use super::harness::{
    Gate, Harness, ScriptedResponse, key, poll_once, run_tasks, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseInfo, LimitKind, OnceOptions},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, retain: 60s}}";
const DAY: Duration = Duration::from_hours(24);
const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns the options for a run of the occurrence `name` that waits up to `seconds` for its key.
fn run_of(name: &str, seconds: u64) -> AcquireOptions {
    AcquireOptions {
        once: Some(OnceOptions {
            occurrence: Occurrence::try_new(name).unwrap(),
            keep: None,
        }),
        ..wait_secs(seconds)
    }
}

/// Starts a run of the job `a` without waiting.
fn start(harness: &Harness, name: &str) -> Result<LeaseInfo, EngineError> {
    harness.acquire_now("a", run_of(name, 0))
}

/// Runs an occurrence of the job `a` successfully.
async fn succeed(harness: &Harness, name: &str, keep: Option<Duration>) {
    let run = start(harness, name).unwrap();
    harness.engine.mark_done(&run.lease_id, keep).await.unwrap();
}

/// Returns whether an occurrence of the job `a` is done. If it is not, its run starts and fails.
async fn is_done(harness: &Harness, name: &str) -> bool {
    match start(harness, name) {
        Err(EngineError::Done { .. }) => true,
        started => {
            harness.release(&started.unwrap().lease_id).await.unwrap();
            false
        }
    }
}

/// Forgets the mark of the job `a`, and waits up to `seconds` for its key.
async fn forget(harness: &Harness, seconds: u64) -> Result<usize, EngineError> {
    // The faults of these tests are meant for the removal, and not for the count before it.
    harness
        .script
        .forwards_mark_reads
        .store(true, Ordering::Relaxed);

    let wait = Some(Duration::from_secs(seconds));
    let policy = harness.policy();
    harness.engine.forget(&policy, key("a"), None, wait).await
}

fn script_marks(harness: &Harness, response: ScriptedResponse) {
    harness.script.set(BackendOperation::Mark, response);
}

#[test]
fn runs_of_one_job_exclude_each_other_and_each_waiter_checks_its_own_occurrence() {
    with_harness(SPEC, async |harness| {
        let monday = start(&harness, "monday").unwrap();
        let refused = start(&harness, "tuesday");
        assert!(matches!(refused, Err(EngineError::Held { .. })));
        let [mut same, mut other] =
            ["monday", "tuesday"].map(|name| harness.begin_acquire("a", run_of(name, 9)).unwrap());
        assert!(poll_once(&mut same).is_none() && poll_once(&mut other).is_none());

        let keep = None;
        let engine = &harness.engine;
        engine.mark_done(&monday.lease_id, keep).await.unwrap();

        assert!(matches!(
            same.await,
            Err(EngineError::Done { run: Some(run), .. }) if run.token == monday.grants[0].token
        ));
        let tuesday = other.await.unwrap();
        engine.mark_done(&tuesday.lease_id, keep).await.unwrap();

        // The mark has the details of the newest run only.
        let older = start(&harness, "monday");
        assert!(matches!(older, Err(EngineError::Done { run: None, .. })));
    });
}

#[test]
fn a_try_lock_checks_its_occurrence_again_before_it_is_refused() {
    with_harness(SPEC, async |harness| {
        succeed(&harness, "monday", None).await;
        let _tuesday = start(&harness, "tuesday").unwrap();

        // The first check gets no response, so only the last one can find the run.
        script_marks(&harness, ScriptedResponse::Hang);
        let mut caller = harness.begin_acquire("a", run_of("monday", 0)).unwrap();
        assert!(poll_once(&mut caller).is_none());
        script_marks(&harness, ScriptedResponse::Forward);
        harness.advance_secs(2).await;

        assert!(matches!(caller.await, Err(EngineError::Done { .. })));
    });
}

#[test]
fn an_occurrence_is_done_for_a_century_unless_the_release_overrides_that() {
    with_harness(SPEC, async |harness| {
        succeed(&harness, "default", None).await;
        succeed(&harness, "brief", Some(MILLISECOND)).await;
        assert!(is_done(&harness, "brief").await);

        harness.jump_clock(MILLISECOND);
        assert!(!is_done(&harness, "brief").await);

        harness.jump_clock((DAY * 36_500).saturating_sub(MILLISECOND * 2));
        assert!(is_done(&harness, "default").await);
        harness.jump_clock(MILLISECOND);
        assert!(!is_done(&harness, "default").await);
    });
}

#[test]
fn a_burst_is_refused_until_its_oldest_run_is_a_day_old() {
    with_harness(SPEC, async |harness| {
        let oldest_age = Duration::from_mins(5);
        succeed(&harness, "0", None).await;
        harness.jump_clock(oldest_age);
        for number in 1..MAX_OCCURRENCES {
            succeed(&harness, &number.to_string(), None).await;
        }

        let Err(EngineError::TooManyOccurrences { retry_after, .. }) = start(&harness, "new")
        else {
            panic!("the run should be refused");
        };
        assert_eq!(retry_after + oldest_age, DAY);
        assert!(is_done(&harness, "0").await);

        harness.jump_clock(retry_after.saturating_sub(MILLISECOND));
        assert!(start(&harness, "new").is_err());
        harness.jump_clock(MILLISECOND);
        succeed(&harness, "new", None).await;
    });
}

#[test]
fn runs_that_span_more_than_15_minutes_are_no_burst() {
    with_harness(SPEC, async |harness| {
        succeed(&harness, "0", None).await;
        harness.jump_clock(BURST_WINDOW + MILLISECOND);
        for number in 1..=MAX_OCCURRENCES {
            succeed(&harness, &number.to_string(), None).await;
        }
    });
}

#[test]
fn forgetting_waits_for_the_run_in_progress_and_removes_all_occurrences() {
    with_harness(SPEC, async |harness| {
        succeed(&harness, "monday", None).await;
        let tuesday = start(&harness, "tuesday").unwrap().lease_id;

        let refused = forget(&harness, 0).await;
        assert!(matches!(refused, Err(EngineError::Held { .. })));
        assert!(is_done(&harness, "monday").await);

        let mut forgetting = pin!(forget(&harness, 9));
        assert!(poll_once(&mut forgetting).is_none());
        harness.engine.mark_done(&tuesday, None).await.unwrap();
        assert_eq!(forgetting.await.unwrap(), 2);

        assert!(!is_done(&harness, "monday").await && !is_done(&harness, "tuesday").await);
    });
}

#[test]
fn forgetting_ignores_the_min_hold_of_the_policy() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s, minHold: 4s}}";
    with_harness(spec, async |harness| {
        forget(&harness, 0).await.unwrap();
        start(&harness, "monday").unwrap();
    });
}

#[test]
fn a_delayed_forget_does_not_remove_the_mark_of_the_next_run() {
    // The forget's lease is lost while its request is in flight, and a run is waiting behind it.
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s, maxHold: 10s}}";
    with_harness(spec, async |harness| {
        let gate = Arc::new(Gate::default());
        script_marks(&harness, ScriptedResponse::Delay(Arc::clone(&gate)));
        let mut forgetting = pin!(forget(&harness, 30));
        assert!(poll_once(&mut forgetting).is_none());
        // The first request times out, and the retry is sent just before the lease ends.
        for millis in [9_000, 100] {
            harness.advance(Duration::from_millis(millis)).await;
            assert!(poll_once(&mut forgetting).is_none());
        }
        script_marks(&harness, ScriptedResponse::Forward);
        let mut next = harness.begin_acquire("a", run_of("monday", 30)).unwrap();
        assert!(poll_once(&mut next).is_none());

        harness.advance(Duration::from_millis(1_500)).await;
        let run = next.await.unwrap().lease_id;
        harness.engine.mark_done(&run, None).await.unwrap();
        gate.open();

        let late = forgetting.await;
        assert!(
            matches!(late, Err(EngineError::NotForgotten { .. })),
            "{late:?}"
        );
        assert!(is_done(&harness, "monday").await);
    });
}

#[test]
fn the_hold_of_a_cancelled_forget_is_released_and_serves_no_other_lease() {
    with_harness(SPEC, async |harness| {
        script_marks(&harness, ScriptedResponse::Hang);
        let mut forgetting = Box::pin(forget(&harness, 0));
        assert!(poll_once(&mut forgetting).is_none());
        let next = harness.begin_acquire("a", wait_secs(9)).unwrap();

        drop(forgetting);

        let token = next.await.unwrap().grants[0].token.get();
        let is_first = pawl_lock::BackendToken::starting_at(token).is_ok();
        assert!(is_first, "this is not the first lease of a new hold");
    });
}

#[test]
fn a_forget_whose_first_response_was_lost_has_an_unknown_outcome() {
    with_harness(SPEC, async |harness| {
        script_marks(&harness, ScriptedResponse::DropResponse);
        let mut forgetting = pin!(forget(&harness, 3));
        assert!(poll_once(&mut forgetting).is_none());

        let refusal = ScriptedResponse::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);
        script_marks(&harness, refusal);
        harness.advance_secs(2).await;
        assert!(poll_once(&mut forgetting).is_none());
        harness.advance_secs(1).await;

        let Err(EngineError::Backend { error, .. }) = forgetting.await else {
            panic!("the forget should fail");
        };
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Connection, CallOutcome::Unknown)
        );
        run_tasks().await;
        assert_eq!(harness.holder_count("a").await, 0);
    });
}

#[test]
fn finished_runs_are_marked_while_new_work_is_refused() {
    with_harness(SPEC, async |harness| {
        let start_run = |number| harness.acquire_now(&format!("run/{number}"), run_of("x", 0));
        let runs: Vec<_> = (0..4).map(|number| start_run(number).unwrap()).collect();
        let latency = Duration::from_millis(300);
        harness.set_latency(BackendOperation::Mark, latency);

        // These reads would take 7 s, and the timeout of a call is 2 s.
        let flood = (0..3_000).map(|number| {
            let caller = harness.begin_acquire(&format!("new/{number}"), run_of("x", 0));
            caller.unwrap()
        });
        let flood = tokio::task::spawn_local(join_all(flood));
        run_tasks().await;

        let marks = runs
            .iter()
            .map(|run| harness.engine.mark_done(&run.lease_id, None));
        let mut marks = Box::pin(join_all(marks));
        assert!(poll_once(&mut marks).is_none());
        harness.advance(latency).await;
        let sent = harness.engine.clock().now();
        assert!(marks.await.iter().all(Result::is_ok));
        assert_eq!(harness.engine.clock().now(), sent);

        harness.advance_secs(8).await;
        let errors: Vec<_> = flood
            .await
            .unwrap()
            .into_iter()
            .filter_map(Result::err)
            .collect();
        assert!(!errors.is_empty());
        for error in errors {
            let is_limit = matches!(
                error,
                EngineError::LimitReached {
                    limit: LimitKind::Calls,
                    ..
                } | EngineError::Overloaded { .. }
            );
            assert!(is_limit, "{error:?}");
        }
    });
}
