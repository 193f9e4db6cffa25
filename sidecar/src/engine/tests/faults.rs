//! Tests with a backend that is unresponsive, failing or slow, and with a suspended process.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    LossReason,
    backend::{CallOutcome, ErrorCategory},
};

use super::harness::{Gate, ScriptedResponse, poll_once, run_tasks, wait_secs, with_harness};
use crate::{
    engine::{AcquireOptions, EngineError},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, retain: 0s}}";

#[test]
fn an_acquire_without_a_response_grants_nothing_and_is_abandoned() {
    with_harness(SPEC, async |harness| {
        harness
            .script
            .set(BackendOperation::Acquire, ScriptedResponse::DropResponse);

        let mut waiter = harness
            .begin_acquire("a", AcquireOptions::default())
            .unwrap();
        harness.advance(Duration::from_millis(1_100)).await;
        let Some(Err(EngineError::Backend { error, .. })) = poll_once(&mut waiter) else {
            panic!("the acquire should have timed out");
        };
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Timeout, CallOutcome::Unknown)
        );

        harness.advance_secs(1).await;
        assert!(harness.script.calls(BackendOperation::Abandon) > 0);
        assert_eq!(
            harness.holder_count("a").await,
            0,
            "the hold of the timed-out call was removed"
        );

        harness
            .script
            .set(BackendOperation::Acquire, ScriptedResponse::Forward);
        harness.grant("a");
    });
}

#[test]
fn a_lease_on_an_unresponsive_backend_is_lost_exactly_at_its_deadline() {
    with_harness(SPEC, async |harness| {
        let granted = harness.grant("a");
        harness.script.set_all(&ScriptedResponse::Hang);

        let remaining = granted.deadline.remaining(harness.engine.clock().now());
        harness
            .advance(remaining.saturating_sub(Duration::from_millis(1)))
            .await;
        assert!(harness.engine.get_lease(&granted.lease_id).is_ok());

        harness.jump_clock(Duration::from_millis(1));
        let lost = harness.engine.get_lease(&granted.lease_id);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::Expired,
                    ..
                })
            ),
            "{lost:?}"
        );

        let released = harness.release(&granted.lease_id).await;
        assert!(
            matches!(released, Err(EngineError::Lost { .. })),
            "the release must report the loss"
        );

        let losses = harness.metric_lines("pawl_leases_lost_total");
        let expired = r#"pawl_leases_lost_total{backend="memory",policy="p",reason="expired"} 1"#;
        assert!(losses.iter().any(|line| line == expired), "{losses:?}");
    });
}

#[test]
fn every_call_reports_the_loss_after_a_suspension() {
    with_harness(SPEC, async |harness| {
        let renewed = harness.grant("a").lease_id;
        let released = harness.grant("b").lease_id;
        let queried = harness.grant("c").lease_id;

        harness.jump_clock(Duration::from_hours(1));

        let is_lost = |error| {
            matches!(
                error,
                Err(EngineError::Lost {
                    reason: LossReason::Expired,
                    ..
                })
            )
        };
        assert!(is_lost(harness.renew(&renewed, None).await.map(drop)));
        assert!(is_lost(harness.release(&released).await));
        assert!(is_lost(harness.engine.get_lease(&queried).map(drop)));

        run_tasks().await;
        assert!(
            is_lost(harness.engine.get_lease(&queried).map(drop)),
            "the lease stays lost"
        );
    });
}

#[test]
fn a_grant_that_is_fetched_after_its_deadline_fails() {
    with_harness(SPEC, async |harness| {
        let mut waiter = harness
            .begin_acquire("a", AcquireOptions::default())
            .unwrap();
        harness.jump_clock(Duration::from_hours(1));

        let result = poll_once(&mut waiter).unwrap();
        assert!(
            matches!(result, Err(EngineError::LostWhileAcquiring { .. })),
            "{result:?}"
        );
    });
}

#[test]
fn a_failing_backend_is_retried_with_a_backoff_until_it_recovers() {
    with_harness(SPEC, async |harness| {
        let down = ScriptedResponse::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);
        harness.script.set_all(&down);

        let failed = harness
            .acquire_now("a", AcquireOptions::default())
            .unwrap_err();
        let EngineError::Backend { retry_after, .. } = &failed else {
            panic!("{failed}");
        };
        assert_eq!(*retry_after, Duration::from_secs(2));

        let before = harness.script.calls(BackendOperation::Check);
        harness.advance_secs(2).await;
        let conditions = || harness.status()["policies"][0]["conditions"].clone();
        let backend_ready = || conditions()[1].clone();
        assert_eq!(backend_ready()["type"], "BackendReady");
        assert_eq!(backend_ready()["status"], "False");
        assert_eq!(backend_ready()["reason"], "Unreachable");
        assert_eq!(
            conditions()[0]["status"],
            "True",
            "the policy's first condition is unaffected"
        );
        assert!(
            harness.readiness.is_ready(),
            "the pod stays ready while its backend is down"
        );

        for _ in 0..100 {
            harness
                .acquire_now("a", AcquireOptions::default())
                .unwrap_err();
        }
        harness.advance_secs(60).await;
        let checks = harness.script.calls(BackendOperation::Check) - before;
        assert!(
            (3..=62).contains(&checks),
            "{checks} health checks in a minute"
        );

        harness.script.set_all(&ScriptedResponse::Forward);
        harness.grant("a");
        harness.advance_secs(2).await;
        assert_eq!(
            backend_ready()["status"],
            "True",
            "a successful call triggers a health check"
        );
    });
}

#[test]
fn a_slow_response_reaches_the_waiting_caller() {
    with_harness(SPEC, async |harness| {
        let gate = Arc::<Gate>::default();
        harness.script.set(
            BackendOperation::Acquire,
            ScriptedResponse::Delay(Arc::clone(&gate)),
        );
        let engine = harness.engine.clone();
        let policy = harness.policy();
        let caller = tokio::task::spawn_local(async move {
            engine
                .acquire(&policy, super::harness::key("a"), wait_secs(1))
                .await
        });

        run_tasks().await;
        assert!(!caller.is_finished());

        gate.open();
        let granted = caller.await.unwrap().unwrap();
        assert_eq!(granted.grants.len(), 1);
    });
}

/// The process stalls for longer than the call timeout, with more calls in flight than the driver
/// polls in one iteration.
#[test]
fn a_response_that_is_ready_at_the_timeout_is_accepted() {
    with_harness(SPEC, async |harness| {
        let leases: Vec<_> = (0..300)
            .map(|number| harness.grant(&format!("k{number}")).lease_id)
            .collect();
        let gate = Arc::<Gate>::default();
        harness.script.set(
            BackendOperation::Renew,
            ScriptedResponse::Delay(Arc::clone(&gate)),
        );
        harness.advance_secs(1).await;
        assert_eq!(harness.script.calls(BackendOperation::Renew), 300);

        gate.open();
        harness.jump_clock(Duration::from_millis(1_100));
        // A renewal that is wrongly reported as timed out must not be repaired by the next one.
        harness
            .script
            .set(BackendOperation::Renew, ScriptedResponse::Hang);
        run_tasks().await;

        for lease in leases {
            assert!(!harness.engine.get_lease(&lease).unwrap().is_uncertain);
        }
    });
}

#[test]
fn every_kind_of_failure_is_counted() {
    with_harness(SPEC, async |harness| {
        for (category, outcome) in [
            (ErrorCategory::Full, CallOutcome::NotApplied),
            (ErrorCategory::Config, CallOutcome::NotApplied),
            (ErrorCategory::Protocol, CallOutcome::Unknown),
        ] {
            harness.script.set(
                BackendOperation::Acquire,
                ScriptedResponse::Fail(category, outcome),
            );
            let failed = harness
                .acquire_now(category.as_str(), AcquireOptions::default())
                .unwrap_err();
            assert!(
                matches!(failed, EngineError::Backend { error, .. } if error.category() == category)
            );
            let line = format!(
                r#"pawl_backend_errors_total{{backend="memory",operation="acquire",policy="p",reason="{}"}} 1"#,
                category.as_str()
            );
            let errors = harness.metric_lines("pawl_backend_errors_total");
            assert!(errors.contains(&line), "{errors:?}");
        }
    });
}
