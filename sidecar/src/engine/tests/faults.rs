//! Tests with a backend that is unresponsive, failing or slow, and with a suspended process.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    LossReason,
    backend::{CallOutcome, ErrorCategory},
};

use super::bench::{Answer, Gate, now, on_bench, turns, wait};
use crate::{
    engine::{AcquireOptions, EngineError},
    metrics::Operation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, retain: 0s}}";

#[test]
fn a_call_without_an_answer_grants_nothing_and_is_compensated() {
    on_bench(SPEC, async |bench| {
        bench.script.set(Operation::Acquire, Answer::Swallow);

        let mut asked = bench.begin("a", AcquireOptions::default()).unwrap();
        bench.pass(Duration::from_millis(1_100)).await;
        let Some(Err(EngineError::Backend { error, .. })) = now(&mut asked) else {
            panic!("the acquire should have timed out");
        };
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Timeout, CallOutcome::Unknown)
        );

        bench.pass_secs(1).await;
        assert!(bench.script.calls(Operation::Abandon) > 0);
        assert_eq!(
            bench.holders("a").await,
            0,
            "the hold of the timed-out call was removed"
        );

        bench.script.set(Operation::Acquire, Answer::Pass);
        bench.grant("a");
    });
}

#[test]
fn a_silent_backend_loses_the_lease_at_its_deadline_and_not_later() {
    on_bench(SPEC, async |bench| {
        let granted = bench.grant("a");
        bench.script.set_all(&Answer::Silence);

        let left = granted.deadline.remaining(bench.engine.clock().now());
        bench
            .pass(left.saturating_sub(Duration::from_millis(1)))
            .await;
        assert!(bench.engine.lease(&granted.lease_id).is_ok());

        bench.leap(Duration::from_millis(1));
        let lost = bench.engine.lease(&granted.lease_id);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::Expired
                })
            ),
            "{lost:?}"
        );

        let released = bench.engine.release(&granted.lease_id, false).await;
        assert!(
            matches!(released, Err(EngineError::Lost { .. })),
            "the release must report the loss"
        );

        let losses = bench.metric("pawl_leases_lost_total");
        let expired = r#"pawl_leases_lost_total{backend="memory",policy="p",reason="expired"} 1"#;
        assert!(losses.iter().any(|line| line == expired), "{losses:?}");
    });
}

#[test]
fn a_suspended_process_answers_lost_first() {
    on_bench(SPEC, async |bench| {
        let renewed = bench.grant("a").lease_id;
        let released = bench.grant("b").lease_id;
        let looked_at = bench.grant("c").lease_id;

        bench.leap(Duration::from_hours(1));

        let is_lost = |error| {
            matches!(
                error,
                Err(EngineError::Lost {
                    reason: LossReason::Expired
                })
            )
        };
        assert!(is_lost(bench.engine.renew(&renewed, None).await.map(drop)));
        assert!(is_lost(bench.engine.release(&released, false).await));
        assert!(is_lost(bench.engine.lease(&looked_at).map(drop)));

        turns().await;
        assert!(
            is_lost(bench.engine.lease(&looked_at).map(drop)),
            "the lease stays lost"
        );
    });
}

#[test]
fn a_grant_that_is_fetched_too_late_is_no_grant() {
    on_bench(SPEC, async |bench| {
        let mut asked = bench.begin("a", AcquireOptions::default()).unwrap();
        bench.leap(Duration::from_hours(1));

        let answer = now(&mut asked).unwrap();
        assert!(
            matches!(answer, Err(EngineError::LostWhileAcquiring { .. })),
            "{answer:?}"
        );
    });
}

#[test]
fn a_failing_backend_is_logged_once_and_retried_with_a_backoff_until_it_recovers() {
    on_bench(SPEC, async |bench| {
        let down = Answer::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);
        bench.script.set_all(&down);

        let failed = bench.try_now("a", AcquireOptions::default()).unwrap_err();
        let EngineError::Backend { retry_after, .. } = &failed else {
            panic!("{failed}");
        };
        assert_eq!(*retry_after, Duration::from_secs(2));

        let before = bench.script.calls(Operation::Check);
        bench.pass_secs(2).await;
        let condition = |index: usize| bench.status()["policies"][0]["conditions"][index].clone();
        assert_eq!(condition(1)["type"], "BackendReady");
        assert_eq!(
            (&condition(1)["status"], &condition(1)["reason"]),
            (&"False".into(), &"Unreachable".into())
        );
        assert_eq!(condition(0)["status"], "True");
        assert!(
            bench.readiness.is_ready(),
            "the pod stays ready while its backend is down"
        );

        for _ in 0..100 {
            let _ = bench.try_now("a", AcquireOptions::default());
        }
        bench.pass_secs(60).await;
        let checks = bench.script.calls(Operation::Check) - before;
        assert!(
            (3..=62).contains(&checks),
            "{checks} health checks in a minute"
        );

        bench.script.set_all(&Answer::Pass);
        bench.grant("a");
        bench.pass_secs(2).await;
        assert_eq!(
            condition(1)["status"],
            "True",
            "a successful call triggers a health check"
        );
    });
}

#[test]
fn a_slow_answer_reaches_the_caller_that_waits_for_it() {
    on_bench(SPEC, async |bench| {
        let gate = Arc::<Gate>::default();
        bench
            .script
            .set(Operation::Acquire, Answer::Late(Arc::clone(&gate)));
        let engine = bench.engine.clone();
        let policy = bench.policy();
        let caller = tokio::task::spawn_local(async move {
            engine
                .acquire(&policy, super::bench::key("a"), wait(1))
                .await
        });

        turns().await;
        assert!(!caller.is_finished());

        gate.open();
        let granted = caller.await.unwrap().unwrap();
        assert_eq!(granted.grants.len(), 1);
    });
}

/// The process stalls for longer than the call timeout, with more calls in flight than the driver
/// polls in one iteration.
#[test]
fn an_answer_that_is_there_at_the_timeout_counts() {
    on_bench(SPEC, async |bench| {
        let gate = Arc::<Gate>::default();
        bench
            .script
            .set(Operation::Acquire, Answer::Late(Arc::clone(&gate)));
        let begin = |n| {
            bench
                .begin(&format!("k{n}"), AcquireOptions::default())
                .unwrap()
        };
        let waiters: Vec<_> = (0..300).map(begin).collect();
        turns().await;

        gate.open();
        bench.leap(Duration::from_millis(1_100));
        turns().await;

        for mut waiter in waiters {
            now(&mut waiter)
                .expect("the result should be ready")
                .unwrap();
        }
    });
}

#[test]
fn every_kind_of_failure_is_counted() {
    on_bench(SPEC, async |bench| {
        for (category, outcome) in [
            (ErrorCategory::Full, CallOutcome::NotApplied),
            (ErrorCategory::Config, CallOutcome::NotApplied),
            (ErrorCategory::Protocol, CallOutcome::Unknown),
        ] {
            bench
                .script
                .set(Operation::Acquire, Answer::Fail(category, outcome));
            let failed = bench
                .try_now(category.as_str(), AcquireOptions::default())
                .unwrap_err();
            assert!(
                matches!(failed, EngineError::Backend { error, .. } if error.category() == category)
            );
            let line = format!(
                r#"pawl_backend_errors_total{{backend="memory",operation="acquire",policy="p",reason="{}"}} 1"#,
                category.as_str()
            );
            let errors = bench.metric("pawl_backend_errors_total");
            assert!(errors.contains(&line), "{errors:?}");
        }
    });
}
