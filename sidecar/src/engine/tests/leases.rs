//! Tests of the lifecycle of a lease.

use std::time::Duration;

use pawl_crds::conditions::reasons;
use pawl_lock::{
    LossReason,
    backend::{CallOutcome, ErrorCategory, Finding},
    lease::{LockMode, RenewMode},
};

use super::harness::{
    Harness, ScriptedResponse, key, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{
    engine::{
        AcquireOptions, ConnectionGuard, EngineError, EngineLimits, LeaseEvent, LeaseId, LimitKind,
    },
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, maxTtl: 9s, retain: 1s}}";

/// The engine's limit on the concurrent renewals of one lease.
const MAX_RENEWALS: usize = 64;

#[test]
fn a_free_key_is_granted_on_the_first_poll_and_a_reused_key_needs_no_backend_call() {
    with_harness(SPEC, async |harness| {
        let first = harness.grant("a");
        assert_eq!(first.grants[0].key, key("a"));
        assert_eq!(first.ttl.as_millis(), 3_000);

        let released = poll_once(&mut Box::pin(harness.release(&first.lease_id)));
        assert!(matches!(released, Some(Ok(()))), "{released:?}");
        assert_eq!(
            harness.holder_count("a").await,
            0,
            "a key that is used only once is not retained"
        );

        let second = harness.grant("a");
        assert!(second.grants[0].token > first.grants[0].token);
        harness.release(&second.lease_id).await.unwrap();
        for _ in 0..3 {
            let lease = harness.grant("a").lease_id;
            harness.release(&lease).await.unwrap();
        }

        let calls = [BackendOperation::Acquire, BackendOperation::Release]
            .map(|call| harness.script.calls(call));
        assert_eq!(calls, [2, 1], "the second hold is retained");
    });
}

#[test]
fn no_hold_is_retained_without_notifications() {
    let harness = Harness::new(EngineLimits::default());
    // Behind a connection pooler, a backend receives no notifications.
    harness
        .script
        .findings
        .lock()
        .unwrap()
        .push(Finding::warning(reasons::POOLER_DETECTED, String::new()));

    harness.apply_policies(vec![settings("p", SPEC)]);
    harness.run(async |harness| {
        let assert_not_retained = async || {
            for _ in 0..3 {
                let lease = harness.grant("a").lease_id;
                harness.release(&lease).await.unwrap();
                assert_eq!(harness.holder_count("a").await, 0);
            }
        };
        run_tasks().await;
        assert_not_retained().await;

        // A failed check has no findings, but the pooler is still there.
        let checks = || harness.script.calls(BackendOperation::Check);
        let successful_checks = checks();
        let failure = ScriptedResponse::Fail(ErrorCategory::Timeout, CallOutcome::Unknown);
        harness.script.set(BackendOperation::Check, failure);
        while checks() == successful_checks {
            harness.advance_secs(1).await;
        }
        assert_not_retained().await;
    });
}

#[test]
fn a_held_key_refuses_a_try_lock_and_goes_to_the_waiter_on_release() {
    with_harness(SPEC, async |harness| {
        let first = harness.grant("a");
        let refused = harness
            .acquire_now("a", AcquireOptions::default())
            .unwrap_err();
        assert!(matches!(refused, EngineError::Held { .. }), "{refused}");

        let mut waiter = harness.begin_acquire("a", wait_secs(5)).unwrap();
        assert!(poll_once(&mut waiter).is_none());
        assert_eq!(waiter.waiters_ahead(), Some(0));

        harness.advance_secs(1).await;
        harness.release(&first.lease_id).await.unwrap();
        let second = waiter.await.unwrap();
        assert!(second.grants[0].token > first.grants[0].token);

        let waited = harness.metric_lines("pawl_lock_acquire_seconds_sum");
        assert!(waited[0].ends_with(" 1"), "{waited:?}");
    });
}

#[test]
fn a_wait_that_times_out_reports_the_key_as_held() {
    with_harness(SPEC, async |harness| {
        let _held = harness.grant("a");
        let mut waiter = harness.begin_acquire("a", wait_secs(2)).unwrap();

        harness.advance(Duration::from_millis(1_900)).await;
        assert!(poll_once(&mut waiter).is_none());

        harness.advance(Duration::from_millis(200)).await;
        let Some(Err(EngineError::Held { key: held, .. })) = poll_once(&mut waiter) else {
            panic!("the wait should have timed out");
        };
        assert_eq!(held, key("a"));
        assert_eq!(waiter_count(&harness), 0);
    });
}

fn waiter_count(harness: &Harness) -> u64 {
    harness.overview().waiter_count
}

#[test]
fn an_auto_renewed_lease_stays_valid_and_a_manual_one_expires() {
    with_harness(SPEC, async |harness| {
        let auto = harness.grant("auto");
        let manual = AcquireOptions {
            renew: Some(RenewMode::Manual),
            ..AcquireOptions::default()
        };
        let manual = harness.acquire_now("manual", manual).unwrap();

        harness.advance_secs(2).await;
        let info = harness.renew(&manual.lease_id, None).await.unwrap();
        // The last renewal of the hold may be up to 100 ms old.
        assert!(
            info.deadline.remaining(harness.engine.clock().now()) > Duration::from_millis(2_800),
            "{:?}",
            info.deadline
        );

        harness.advance_secs(4).await;
        assert!(harness.engine.get_lease(&auto.lease_id).is_ok());
        let lost = harness.engine.get_lease(&manual.lease_id).unwrap_err();
        let EngineError::Lost { reason, .. } = lost else {
            panic!("{lost}");
        };
        assert_eq!(reason, LossReason::NotRenewed);
    });
}

#[test]
fn a_renewal_accepts_a_new_ttl_within_the_policy_limits() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;

        let info = harness
            .renew(&lease, Some(Duration::from_secs(9)))
            .await
            .unwrap();
        assert_eq!(info.ttl.as_millis(), 9_000);
        assert!(
            info.deadline.remaining(harness.engine.clock().now()) > Duration::from_millis(8_800),
            "{:?}",
            info.deadline
        );

        // One ttl is below the minimum, and the other is above the policy's `maxTtl`.
        for seconds in [0, 10] {
            let refused = harness
                .renew(&lease, Some(Duration::from_secs(seconds)))
                .await;
            assert!(
                matches!(refused, Err(EngineError::Invalid { .. })),
                "{refused:?}"
            );
        }
        assert!(harness.engine.get_lease(&lease).is_ok());
    });
}

#[test]
fn a_failed_renewal_leaves_the_lease_valid() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;
        let down = ScriptedResponse::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);
        harness.script.set(BackendOperation::Renew, down);

        let failed = harness.renew(&lease, Some(Duration::from_secs(9))).await;
        assert!(
            matches!(failed, Err(EngineError::NotRenewed { .. })),
            "{failed:?}"
        );
        assert!(harness.engine.get_lease(&lease).is_ok());
    });
}

#[test]
fn concurrent_renewals_are_bounded() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;
        harness
            .script
            .set(BackendOperation::Renew, ScriptedResponse::Hang);

        let longer = Some(Duration::from_secs(9));
        let mut renewals: Vec<_> = (0..MAX_RENEWALS)
            .map(|_| Box::pin(harness.renew(&lease, longer)))
            .collect();
        for renewal in &mut renewals {
            assert!(poll_once(renewal).is_none());
        }

        let refused = poll_once(&mut Box::pin(harness.renew(&lease, longer)));
        assert!(
            matches!(
                refused,
                Some(Err(EngineError::LimitReached {
                    limit: LimitKind::Renewals,
                    ..
                }))
            ),
            "{refused:?}"
        );
    });
}

/// The limit counts the owner's renewal requests, not the keys that they cover.
#[test]
fn a_lease_over_many_keys_allows_several_concurrent_renewals() {
    with_harness(SPEC, async |harness| {
        let names: Vec<String> = (0..MAX_RENEWALS).map(|n| format!("k/{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let lease = poll_once(
            &mut harness
                .begin_multi_key_acquire(&names, AcquireOptions::default())
                .unwrap(),
        );
        let lease = lease.unwrap().unwrap().lease_id;

        harness
            .script
            .set(BackendOperation::Renew, ScriptedResponse::Hang);
        let longer = Some(Duration::from_secs(9));
        for _ in 0..3 {
            assert!(poll_once(&mut Box::pin(harness.renew(&lease, longer))).is_none());
        }
    });
}

#[test]
fn the_end_of_a_lease_is_remembered() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;
        harness.release(&lease).await.unwrap();

        let twice = harness.release(&lease).await;
        assert!(matches!(twice, Err(EngineError::Released)), "{twice:?}");
        assert!(matches!(
            harness.engine.get_lease(&lease),
            Err(EngineError::Released)
        ));
        assert!(matches!(
            harness.renew(&lease, None).await,
            Err(EngineError::Released)
        ));
        assert!(matches!(
            harness.engine.subscribe(&lease),
            Err(EngineError::Released)
        ));

        let forged = LeaseId::random();
        assert!(matches!(
            harness.engine.get_lease(&forged),
            Err(EngineError::UnknownLease)
        ));
        assert!(matches!(
            harness.release(&forged).await,
            Err(EngineError::UnknownLease)
        ));
    });
}

#[test]
fn events_report_renewal_uncertainty_and_loss_and_then_stop() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;
        let mut events = harness.engine.subscribe(&lease).unwrap();

        harness.advance(Duration::from_millis(1_200)).await;
        assert!(matches!(
            poll_once(&mut Box::pin(events.next())),
            Some(Some(LeaseEvent::Renewed { .. }))
        ));

        harness.script.set_all(&ScriptedResponse::Fail(
            ErrorCategory::Connection,
            CallOutcome::NotApplied,
        ));
        harness.advance(Duration::from_millis(1_500)).await;
        assert!(matches!(
            poll_once(&mut Box::pin(events.next())),
            Some(Some(LeaseEvent::Uncertain { .. }))
        ));
        assert!(harness.engine.get_lease(&lease).unwrap().is_uncertain);

        harness.advance_secs(3).await;
        let lost = events.next().await;
        assert!(matches!(lost, Some(LeaseEvent::Lost { .. })), "{lost:?}");
        assert_eq!(events.next().await, None);
    });
}

#[test]
fn a_release_is_the_last_event() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;
        let mut events = harness.engine.subscribe(&lease).unwrap();

        harness.engine.release_now(&lease);
        assert_eq!(events.next().await, Some(LeaseEvent::Released));
        assert_eq!(events.next().await, None);
    });
}

#[test]
fn an_idle_lease_expires_unless_a_stream_is_open() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 2s, idle: 4s}}";
    with_harness(spec, async |harness| {
        let idle = harness.grant("idle").lease_id;
        let attached = harness.grant("attached").lease_id;
        let guard = harness.engine.attach_stream(&attached).unwrap();
        let second = harness.engine.attach_stream(&attached).unwrap();

        harness.advance_secs(8).await;
        let lost = harness.engine.get_lease(&idle);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::Idle,
                    ..
                })
            ),
            "{lost:?}"
        );

        drop(guard);
        harness.advance_secs(8).await;
        drop(second);
        harness.advance_secs(1).await;
        let is_active = harness.engine.state().leases.contains(&attached);
        assert!(is_active, "a stream was open until a second ago");

        harness.advance_secs(7).await;
        let lost = harness.engine.get_lease(&attached);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::Idle,
                    ..
                })
            ),
            "{lost:?}"
        );
    });
}

/// A policy without `idle` or `maxHold`, whose ttl is long enough to advance the clock in large
/// steps.
const UNLIMITED_SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 1m}}";

/// Advances the clock in larger steps than [`Harness::advance`], to keep long scenarios fast.
async fn advance_mins(harness: &Harness, minutes: u64) {
    const STEP: Duration = Duration::from_secs(5);

    for _ in 0..minutes * 60 / STEP.as_secs() {
        harness.jump_clock(STEP);
        run_tasks().await;
    }
}

/// By default, a long-running owner such as a leader keeps its lease, but a lease whose owner shows
/// no activity expires.
#[test]
fn only_a_lease_without_owner_activity_expires_after_ten_minutes() {
    with_harness(UNLIMITED_SPEC, async |harness| {
        let plain = harness.grant("plain").lease_id;
        let used = harness.grant("used").lease_id;
        let options = AcquireOptions {
            is_attached: true,
            ..AcquireOptions::default()
        };
        let stream = harness.acquire_now("stream", options).unwrap().lease_id;

        for _ in 0..4 {
            advance_mins(&harness, 5).await;
            // Any call counts as owner activity, so the other leases must not be queried here.
            harness.engine.get_lease(&used).unwrap();
        }

        harness.engine.get_lease(&stream).unwrap();
        assert_eq!(loss_reason(&harness, &plain), Some(LossReason::Idle));
    });
}

fn loss_reason(harness: &Harness, lease: &LeaseId) -> Option<LossReason> {
    match harness.engine.get_lease(lease) {
        Err(EngineError::Lost { reason, .. }) => Some(reason),
        _ => None,
    }
}

#[test]
fn a_lease_with_a_max_hold_of_its_own_has_no_idle_limit_by_default() {
    with_harness(UNLIMITED_SPEC, async |harness| {
        let options = AcquireOptions {
            max_hold: Some(Duration::from_mins(20)),
            ..AcquireOptions::default()
        };
        let lease = harness.acquire_now("a", options).unwrap().lease_id;

        advance_mins(&harness, 19).await;
        assert!(harness.engine.state().leases.contains(&lease));

        advance_mins(&harness, 2).await;
        assert_eq!(loss_reason(&harness, &lease), Some(LossReason::MaxHold));
    });
}

#[test]
fn closing_an_event_stream_does_not_detach_the_acquiring_stream() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 2s, idle: 4s}}";
    with_harness(spec, async |harness| {
        let options = AcquireOptions {
            is_attached: true,
            ..AcquireOptions::default()
        };
        let stream = harness.acquire_now("a", options).unwrap().lease_id;

        drop(harness.engine.attach_stream(&stream).unwrap());
        harness.advance_secs(10).await;
        assert!(harness.engine.get_lease(&stream).is_ok());
    });
}

#[test]
fn shared_leases_coexist_and_block_an_exclusive_one() {
    with_harness(SPEC, async |harness| {
        let shared = AcquireOptions {
            mode: LockMode::Shared,
            ..AcquireOptions::default()
        };
        let first = harness.acquire_now("a", shared.clone()).unwrap();
        let second = harness.acquire_now("a", shared).unwrap();
        assert_ne!(first.grants[0].token, second.grants[0].token);

        assert!(harness.acquire_now("a", AcquireOptions::default()).is_err());

        let info = harness
            .engine
            .inspect(&harness.policy(), &key("a"))
            .await
            .unwrap();
        assert!(info.is_local);
        assert_eq!(info.holders.len(), 2);
        assert!(
            info.holders
                .iter()
                .all(|holder| holder.owner.as_str() == "this-pod")
        );
    });
}

#[test]
fn a_release_reaches_the_backend_before_it_returns() {
    with_harness(SPEC, async |harness| {
        let lease = harness.grant("a").lease_id;

        harness.release(&lease).await.unwrap();
        assert_eq!(harness.script.calls(BackendOperation::Release), 1);
    });
}

#[test]
fn a_release_does_not_wait_for_the_backend() {
    with_harness(
        "{backend: {memory: {}}, lease: {retain: 0s}}",
        async |harness| {
            let gate = std::sync::Arc::<super::harness::Gate>::default();
            harness.script.set(
                BackendOperation::Release,
                ScriptedResponse::Delay(gate.clone()),
            );
            let lease = harness.grant("a").lease_id;

            harness.release(&lease).await.unwrap();
            assert!(matches!(
                harness.engine.get_lease(&lease),
                Err(EngineError::Released)
            ));
            assert_eq!(harness.slot_count(), 1, "the call is still in flight");

            gate.open();
            run_tasks().await;
            assert_eq!(harness.holder_count("a").await, 0);
        },
    );
}

#[test]
fn leases_from_before_an_application_restart_expire_after_their_ttl() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 4s}}";
    with_harness(spec, async |harness| {
        let dead = harness.grant("dead").lease_id;
        let open = harness.grant("open").lease_id;
        let connection = ConnectionGuard::default();
        harness.engine.record_delivery(&open, &connection);
        let used = harness.grant("used").lease_id;

        harness.advance_secs(3).await;
        let restarted = harness.engine.clock().now();
        harness.advance_secs(1).await;
        let new = harness.grant("new").lease_id;
        harness.engine.get_lease(&used).unwrap();
        harness.engine.record_owner_restart(restarted);

        harness.advance_secs(3).await;
        assert!(
            harness.engine.state().leases.contains(&dead),
            "the ttl has not passed yet"
        );
        harness.advance_secs(2).await;
        let alive = [dead, open, used, new].map(|id| harness.engine.state().leases.contains(&id));
        assert_eq!(alive, [false, true, true, true]);
    });
}
