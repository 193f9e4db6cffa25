//! Tests of the lifecycle of a lease.

use std::time::Duration;

use pawl_crds::conditions::reasons;
use pawl_lock::{
    LossReason,
    backend::{CallOutcome, ErrorCategory, FenceResult, Finding},
    lease::{LockMode, RenewMode},
};

use super::bench::{Answer, Bench, key, now, on_bench, settings, turns, wait};
use crate::{
    engine::{AcquireOptions, Connected, EngineError, LeaseEvent, LeaseId, Limit, Limits},
    metrics::Operation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, maxTtl: 9s, retain: 1s}}";

#[test]
fn a_free_key_is_granted_at_the_first_poll_and_a_repeated_one_without_the_backend() {
    on_bench(SPEC, async |bench| {
        let first = bench.grant("a");
        assert_eq!(first.grants[0].key, key("a"));
        assert_eq!(first.ttl.as_millis(), 3_000);

        let released = now(&mut Box::pin(bench.engine.release(&first.lease_id, false)));
        assert!(matches!(released, Some(Ok(()))), "{released:?}");
        assert_eq!(
            bench.holders("a").await,
            0,
            "a key that is used only once is not retained"
        );

        let second = bench.grant("a");
        assert!(second.grants[0].token > first.grants[0].token);
        bench.engine.release(&second.lease_id, false).await.unwrap();
        for _ in 0..3 {
            let lease = bench.grant("a").lease_id;
            bench.engine.release(&lease, false).await.unwrap();
        }

        let calls = [Operation::Acquire, Operation::Release].map(|call| bench.script.calls(call));
        assert_eq!(calls, [2, 1], "the second hold is retained");
    });
}

#[test]
fn no_hold_is_retained_without_notifications() {
    let bench = Bench::new(Limits::default());
    bench.script.findings.lock().unwrap().push(Finding {
        reason: reasons::POOLER_DETECTED,
        is_fatal: false,
        message: String::new(),
    });

    bench.apply(vec![settings("p", SPEC)]);
    bench.run(async |bench| {
        turns().await;

        for _ in 0..3 {
            let lease = bench.grant("a").lease_id;
            bench.engine.release(&lease, false).await.unwrap();
            assert_eq!(bench.holders("a").await, 0);
        }
    });
}

#[test]
fn a_held_key_is_refused_to_a_try_and_handed_to_the_waiter_on_release() {
    on_bench(SPEC, async |bench| {
        let first = bench.grant("a");
        let refused = bench.try_now("a", AcquireOptions::default()).unwrap_err();
        assert!(matches!(refused, EngineError::Held { .. }), "{refused}");

        let mut waiter = bench.begin("a", wait(5)).unwrap();
        assert!(now(&mut waiter).is_none());
        assert_eq!(waiter.ahead(), Some(0));

        bench.pass_secs(1).await;
        bench.engine.release(&first.lease_id, false).await.unwrap();
        let second = waiter.await.unwrap();
        assert!(second.grants[0].token > first.grants[0].token);

        let waited = bench.metric("pawl_lock_acquire_seconds_sum");
        assert!(waited[0].ends_with(" 1"), "{waited:?}");
    });
}

#[test]
fn a_wait_that_times_out_gets_the_holder() {
    on_bench(SPEC, async |bench| {
        let _held = bench.grant("a");
        let mut waiter = bench.begin("a", wait(2)).unwrap();

        bench.pass(Duration::from_millis(1_900)).await;
        assert!(now(&mut waiter).is_none());

        bench.pass(Duration::from_millis(200)).await;
        let Some(Err(EngineError::Held { key: held, .. })) = now(&mut waiter) else {
            panic!("the wait should have timed out");
        };
        assert_eq!(held, key("a"));
        assert_eq!(waiter_count(&bench), 0);
    });
}

fn waiter_count(bench: &Bench) -> u64 {
    bench.engine.overview(&bench.policy()).waiter_count
}

#[test]
fn an_auto_renewed_lease_lives_on_and_a_manual_one_does_not() {
    on_bench(SPEC, async |bench| {
        let auto = bench.grant("auto");
        let manual = AcquireOptions {
            renew: Some(RenewMode::Manual),
            ..AcquireOptions::default()
        };
        let manual = bench.try_now("manual", manual).unwrap();

        bench.pass_secs(2).await;
        let info = bench.engine.renew(&manual.lease_id, None).await.unwrap();
        // The last renewal of the hold may be up to 100 ms old.
        assert!(
            info.deadline.remaining(bench.engine.clock().now()) > Duration::from_millis(2_800),
            "{:?}",
            info.deadline
        );

        bench.pass_secs(4).await;
        assert!(bench.engine.lease(&auto.lease_id).is_ok());
        let lost = bench.engine.lease(&manual.lease_id).unwrap_err();
        let EngineError::Lost { reason } = lost else {
            panic!("{lost}");
        };
        assert_eq!(reason, LossReason::NotRenewed);
    });
}

#[test]
fn a_renewal_takes_a_new_ttl_within_the_policys_bounds() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;

        let info = bench
            .engine
            .renew(&lease, Some(Duration::from_secs(9)))
            .await
            .unwrap();
        assert_eq!(info.ttl.as_millis(), 9_000);
        assert!(
            info.deadline.remaining(bench.engine.clock().now()) > Duration::from_millis(8_800),
            "{:?}",
            info.deadline
        );

        for seconds in [0, 10] {
            let refused = bench
                .engine
                .renew(&lease, Some(Duration::from_secs(seconds)))
                .await;
            assert!(
                matches!(refused, Err(EngineError::Invalid { .. })),
                "{refused:?}"
            );
        }
        assert!(bench.engine.lease(&lease).is_ok());
    });
}

#[test]
fn a_renewal_that_fails_leaves_the_lease_to_its_deadline() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;
        let down = Answer::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);
        bench.script.set(Operation::Renew, down);

        let failed = bench
            .engine
            .renew(&lease, Some(Duration::from_secs(9)))
            .await;
        assert!(
            matches!(failed, Err(EngineError::NotRenewed { .. })),
            "{failed:?}"
        );
        assert!(bench.engine.lease(&lease).is_ok());
    });
}

#[test]
fn renewals_under_way_are_bounded() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;
        bench.script.set(Operation::Renew, Answer::Silence);

        let longer = Some(Duration::from_secs(9));
        let mut renewals: Vec<_> = (0..64)
            .map(|_| Box::pin(bench.engine.renew(&lease, longer)))
            .collect();
        for renewal in &mut renewals {
            assert!(now(renewal).is_none());
        }

        let refused = now(&mut Box::pin(bench.engine.renew(&lease, longer)));
        assert!(
            matches!(
                refused,
                Some(Err(EngineError::Limit {
                    limit: Limit::Renewals,
                    ..
                }))
            ),
            "{refused:?}"
        );
    });
}

/// The limit counts the owner's renewal requests, not the keys that they cover.
#[test]
fn a_lease_over_many_keys_may_have_several_renewals_under_way() {
    on_bench(SPEC, async |bench| {
        let names: Vec<String> = (0..64).map(|n| format!("k/{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let lease = now(&mut bench
            .begin_several(&names, AcquireOptions::default())
            .unwrap());
        let lease = lease.unwrap().unwrap().lease_id;

        bench.script.set(Operation::Renew, Answer::Silence);
        let longer = Some(Duration::from_secs(9));
        for _ in 0..3 {
            assert!(now(&mut Box::pin(bench.engine.renew(&lease, longer))).is_none());
        }
    });
}

#[test]
fn the_end_of_a_lease_is_remembered() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;
        bench.engine.release(&lease, false).await.unwrap();

        let twice = bench.engine.release(&lease, false).await;
        assert!(matches!(twice, Err(EngineError::Released)), "{twice:?}");
        assert!(matches!(
            bench.engine.lease(&lease),
            Err(EngineError::Released)
        ));
        assert!(matches!(
            bench.engine.renew(&lease, None).await,
            Err(EngineError::Released)
        ));
        assert!(matches!(
            bench.engine.subscribe(&lease),
            Err(EngineError::Released)
        ));

        let forged = LeaseId::random();
        assert!(matches!(
            bench.engine.lease(&forged),
            Err(EngineError::UnknownLease)
        ));
        assert!(matches!(
            bench.engine.release(&forged, true).await,
            Err(EngineError::UnknownLease)
        ));
    });
}

#[test]
fn events_show_renewals_uncertainty_and_loss_and_then_end() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;
        let mut events = bench.engine.subscribe(&lease).unwrap();

        bench.pass(Duration::from_millis(1_200)).await;
        assert!(matches!(
            now(&mut Box::pin(events.next())),
            Some(Some(LeaseEvent::Renewed { .. }))
        ));

        bench.script.set_all(&Answer::Fail(
            ErrorCategory::Connection,
            CallOutcome::NotApplied,
        ));
        bench.pass(Duration::from_millis(1_500)).await;
        assert!(matches!(
            now(&mut Box::pin(events.next())),
            Some(Some(LeaseEvent::Uncertain { .. }))
        ));
        assert!(bench.engine.lease(&lease).unwrap().is_uncertain);

        bench.pass_secs(3).await;
        let lost = events.next().await;
        assert!(matches!(lost, Some(LeaseEvent::Lost { .. })), "{lost:?}");
        assert_eq!(events.next().await, None);
    });
}

#[test]
fn a_release_is_the_last_event() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;
        let mut events = bench.engine.subscribe(&lease).unwrap();

        bench.engine.give_up(&lease);
        assert_eq!(events.next().await, Some(LeaseEvent::Released));
        assert_eq!(events.next().await, None);
    });
}

#[test]
fn an_idle_lease_ends_unless_a_stream_is_open() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 2s, idle: 4s}}";
    on_bench(spec, async |bench| {
        let idle = bench.grant("idle").lease_id;
        let attached = bench.grant("attached").lease_id;
        let guard = bench.engine.attach(&attached).unwrap();
        let second = bench.engine.attach(&attached).unwrap();

        bench.pass_secs(8).await;
        let lost = bench.engine.lease(&idle);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::Idle
                })
            ),
            "{lost:?}"
        );

        drop(guard);
        bench.pass_secs(8).await;
        drop(second);
        bench.pass_secs(1).await;
        let is_active = bench.engine.state().leases.contains(&attached);
        assert!(is_active, "a stream was open until a second ago");

        bench.pass_secs(7).await;
        let lost = bench.engine.lease(&attached);
        assert!(
            matches!(
                lost,
                Err(EngineError::Lost {
                    reason: LossReason::Idle
                })
            ),
            "{lost:?}"
        );
    });
}

/// A policy without `idle` or `maxHold`, whose ttl is long enough to advance the clock in large
/// steps.
const UNLIMITED: &str = "{backend: {memory: {}}, lease: {ttl: 1m}}";

async fn pass_mins(bench: &Bench, minutes: u64) {
    for _ in 0..12 * minutes {
        bench.leap(Duration::from_secs(5));
        turns().await;
    }
}

/// By default, a long-running owner such as a leader keeps its lease, but a lease whose owner shows
/// no activity expires.
#[test]
fn only_a_lease_without_a_sign_of_life_ends_after_ten_minutes() {
    on_bench(UNLIMITED, async |bench| {
        let plain = bench.grant("plain").lease_id;
        let used = bench.grant("used").lease_id;
        let bound = bench.grant("bound").lease_id;
        let gone = std::future::pending();
        bench.engine.release_when(&bound, gone).unwrap();
        let ask = AcquireOptions {
            attached: true,
            ..AcquireOptions::default()
        };
        let stream = bench.try_now("stream", ask).unwrap().lease_id;

        for _ in 0..4 {
            pass_mins(&bench, 5).await;
            // Any call counts as owner activity, so the other leases must not be queried here.
            bench.engine.lease(&used).unwrap();
        }

        for (lease, name) in [(bound, "bound"), (stream, "stream")] {
            let state = bench.engine.lease(&lease);
            assert!(state.is_ok(), "{name}: {state:?}");
        }
        assert_eq!(loss(&bench, &plain), Some(LossReason::Idle));
    });
}

fn loss(bench: &Bench, lease: &LeaseId) -> Option<LossReason> {
    match bench.engine.lease(lease) {
        Err(EngineError::Lost { reason }) => Some(reason),
        _ => None,
    }
}

#[test]
fn a_lease_with_a_max_hold_of_its_own_has_no_idle_limit_by_default() {
    on_bench(UNLIMITED, async |bench| {
        let ask = AcquireOptions {
            max_hold: Some(Duration::from_mins(20)),
            ..AcquireOptions::default()
        };
        let lease = bench.try_now("a", ask).unwrap().lease_id;

        pass_mins(&bench, 19).await;
        assert!(bench.engine.state().leases.contains(&lease));

        pass_mins(&bench, 2).await;
        assert_eq!(loss(&bench, &lease), Some(LossReason::MaxHold));
    });
}

#[test]
fn a_look_at_the_events_does_not_end_the_attachment_of_the_acquiring_stream() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 2s, idle: 4s}}";
    on_bench(spec, async |bench| {
        let ask = AcquireOptions {
            attached: true,
            ..AcquireOptions::default()
        };
        let stream = bench.try_now("a", ask).unwrap().lease_id;

        drop(bench.engine.attach(&stream).unwrap());
        bench.pass_secs(10).await;
        assert!(bench.engine.lease(&stream).is_ok());
    });
}

#[test]
fn shared_leases_live_side_by_side_and_keep_an_exclusive_one_out() {
    on_bench(SPEC, async |bench| {
        let shared = AcquireOptions {
            mode: LockMode::Shared,
            ..AcquireOptions::default()
        };
        let first = bench.try_now("a", shared.clone()).unwrap();
        let second = bench.try_now("a", shared).unwrap();
        assert_ne!(first.grants[0].token, second.grants[0].token);

        assert!(bench.try_now("a", AcquireOptions::default()).is_err());

        let info = bench
            .engine
            .inspect(&bench.policy(), &key("a"))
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
fn a_release_is_sent_before_it_is_answered() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;

        bench.engine.release(&lease, false).await.unwrap();
        assert_eq!(bench.script.calls(Operation::Release), 1);
    });
}

#[test]
fn a_confirmed_release_waits_for_the_backend() {
    on_bench(
        "{backend: {memory: {}}, lease: {retain: 0s}}",
        async |bench| {
            let gate = std::sync::Arc::<super::bench::Gate>::default();
            bench
                .script
                .set(Operation::Release, Answer::Late(gate.clone()));
            let lease = bench.grant("a").lease_id;

            let mut release = Box::pin(bench.engine.release(&lease, true));
            assert!(now(&mut release).is_none());
            turns().await;
            assert!(now(&mut release).is_none());
            assert!(matches!(
                bench.engine.lease(&lease),
                Err(EngineError::Released)
            ));

            gate.open();
            release.await.unwrap();
            assert_eq!(bench.holders("a").await, 0);
        },
    );
}

#[test]
fn a_release_that_is_unconfirmed_can_be_asked_about_until_it_is() {
    on_bench(SPEC, async |bench| {
        let lease = bench.grant("a").lease_id;
        bench.script.set_all(&Answer::Fail(
            ErrorCategory::Connection,
            CallOutcome::Unknown,
        ));

        let unconfirmed = bench.engine.release(&lease, true).await;
        assert!(
            matches!(unconfirmed, Err(EngineError::Unconfirmed { .. })),
            "{unconfirmed:?}"
        );

        let engine = bench.engine.clone();
        let mut again = Box::pin(async move { engine.release(&lease, true).await });
        assert!(
            now(&mut again).is_none(),
            "the retry waits for the next response"
        );

        bench.script.set_all(&Answer::Pass);
        bench.pass_secs(1).await;
        again.await.unwrap();

        bench.engine.release(&lease, true).await.unwrap();
        let plain = bench.engine.release(&lease, false).await;
        assert!(matches!(plain, Err(EngineError::Released)), "{plain:?}");
    });
}

#[test]
fn leases_of_processes_that_ended_with_a_restart_end_after_their_ttl() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 4s}}";
    on_bench(spec, async |bench| {
        let dead = bench.grant("dead").lease_id;
        let open = bench.grant("open").lease_id;
        let connection = Connected::default();
        bench.engine.delivered(&open, &connection);
        let used = bench.grant("used").lease_id;

        bench.pass_secs(3).await;
        let restarted = bench.engine.clock().now();
        bench.pass_secs(1).await;
        let new = bench.grant("new").lease_id;
        bench.engine.lease(&used).unwrap();
        bench.engine.owners_began(restarted);

        bench.pass_secs(3).await;
        assert!(
            bench.engine.state().leases.contains(&dead),
            "the ttl has not passed yet"
        );
        bench.pass_secs(2).await;
        let alive = [dead, open, used, new].map(|id| bench.engine.state().leases.contains(&id));
        assert_eq!(alive, [false, true, true, true]);
    });
}

#[test]
fn a_fence_knows_the_newest_token() {
    on_bench(SPEC, async |bench| {
        let policy = bench.policy();
        let old = bench.grant("a");
        bench.engine.release(&old.lease_id, false).await.unwrap();
        let new = bench.grant("a");

        let fence = async |token| bench.engine.fence(&policy, &key("a"), token).await.unwrap();
        assert_eq!(fence(new.grants[0].token).await, FenceResult::Newest);
        assert_eq!(fence(new.grants[0].token).await, FenceResult::Newest);
        let highest = new.grants[0].token;
        assert_eq!(
            fence(old.grants[0].token).await,
            FenceResult::Stale { highest }
        );

        let rejections = bench.metric("pawl_fence_rejections_total");
        assert_eq!(
            rejections,
            [r#"pawl_fence_rejections_total{backend="memory",policy="p"} 1"#]
        );
    });
}
