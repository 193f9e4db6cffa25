//! Tests of semaphores: their limit, their order, and what their steps leave behind.

use std::{collections::BTreeSet, time::Duration};

use pawl_lock::{
    backend::{BusyReason, CallOutcome, ErrorCategory},
    lease::{LockMode, RenewMode},
    permit::PermitCount,
};

use super::harness::{
    Harness, ScriptedResponse, key, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, EngineLimits, LeaseInfo, OnceOptions, WaiterHandle},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 3s, retain: 0s}, keys: {allow: [gpu]}}";
const ALL_KEYS: [&str; 4] = ["gpu", "gpu~1", "gpu~2", "gpu~q3"];

/// Returns the options of a caller that waits up to `seconds` for one of `count` permits.
fn permits(count: u64, seconds: u64) -> AcquireOptions {
    AcquireOptions {
        permits: Some(PermitCount::try_new(count).unwrap()),
        ..wait_secs(seconds)
    }
}

/// Starts an acquire, and lets it go as far as it can without the clock advancing.
async fn start_waiter(harness: &Harness, options: AcquireOptions) -> WaiterHandle {
    let mut waiter = harness.begin_acquire("gpu", options).unwrap();
    for _ in 0..10 {
        assert!(poll_once(&mut waiter).is_none());
        run_tasks().await;
    }
    waiter
}

async fn acquire(harness: &Harness, options: AcquireOptions) -> Result<LeaseInfo, EngineError> {
    harness.finish(harness.begin_acquire("gpu", options)?).await
}

/// Takes all permits, and returns their leases in the order of their numbers.
async fn take_all(harness: &Harness, count: u64) -> Vec<LeaseInfo> {
    let mut leases = Vec::new();
    for _ in 0..count {
        leases.push(acquire(harness, permits(count, 0)).await.unwrap());
    }
    leases.sort_by_key(|lease| lease.permit);
    leases
}

/// Returns the lines of a counter whose value is not zero, without their names.
fn nonzero_counts(harness: &Harness, name: &str) -> Vec<String> {
    let lines = harness.metric_lines(name);
    let lines = lines.iter().filter(|line| !line.ends_with(" 0"));
    lines
        .map(|line| line.rsplit('=').next().unwrap().replace(['"', '}'], ""))
        .collect()
}

#[test]
fn each_permit_is_granted_once_and_counts_as_one_acquire() {
    with_harness(SPEC, async |harness| {
        let leases = take_all(&harness, 3).await;
        for (number, (lease, name)) in (0..).zip(leases.iter().zip(ALL_KEYS)) {
            assert_eq!(lease.grants[0].key.as_str(), name);
            let current = harness.engine.get_lease(&lease.lease_id).unwrap();
            assert_eq!((lease.permit, current.permit), (Some(number), Some(number)));
        }

        for seconds in [0, 2] {
            let started_at = harness.engine.clock().now();
            let refusal = acquire(&harness, permits(3, seconds)).await.unwrap_err();
            let waited = harness.engine.clock().now().saturating_since(started_at);
            assert_eq!(waited.as_secs(), seconds);
            assert!(
                refusal.to_string().starts_with("none of the 3 permits is"),
                "{refusal}"
            );
        }

        let counts = nonzero_counts(&harness, "pawl_lock_acquires_total");
        assert_eq!(counts, ["granted 3", "held 2"]);
        assert!(harness.metric_lines("pawl_lock_hold_seconds").is_empty());
    });
}

#[test]
fn callers_that_disagree_never_exceed_the_largest_count() {
    with_harness(SPEC, async |harness| {
        harness.grant("gpu");
        assert!(acquire(&harness, permits(1, 0)).await.is_err());

        for (count, number) in [(2, 1), (3, 2)] {
            let lease = acquire(&harness, permits(count, 1)).await.unwrap();
            assert_eq!(lease.permit, Some(number));
            assert!(acquire(&harness, permits(count, 0)).await.is_err());
        }
    });
}

#[test]
fn a_waiter_finds_the_last_free_permit_without_a_grace_period() {
    with_harness(SPEC, async |harness| {
        let rival = harness.another_sidecar();
        rival.apply_policies(vec![settings("p", SPEC)]);
        let driver = rival.start_engine();
        run_tasks().await;
        let leases = take_all(&rival, 23).await;
        rival.release(&leases[7].lease_id).await.unwrap();
        run_tasks().await;

        // The clock stands still, so no grace period could end.
        for _ in 0..5 {
            let mut waiter = harness.begin_acquire("gpu", permits(23, 30)).unwrap();
            let mut result = None;
            for _ in 0..20 {
                result = result.or_else(|| poll_once(&mut waiter));
                run_tasks().await;
            }

            let lease = result.expect("the acquire has not finished").unwrap();
            assert_eq!(lease.permit, Some(7));
            harness.release(&lease.lease_id).await.unwrap();
            harness.advance_secs(1).await;
        }
        driver.abort();
    });
}

#[test]
fn waiters_are_served_in_order_and_know_their_position() {
    with_harness(SPEC, async |harness| {
        let leases = take_all(&harness, 3).await;

        // The first waiter holds the gate for longer than its own lease could last.
        let limited = AcquireOptions {
            renew: Some(RenewMode::Manual),
            max_hold: Some(Duration::from_secs(3)),
            ..permits(3, 30)
        };
        let mut waiters = Vec::new();
        for options in [limited, permits(3, 30), permits(3, 30)] {
            waiters.push(start_waiter(&harness, options).await);
        }
        harness.advance_secs(10).await;
        let positions: Vec<_> = waiters.iter().map(WaiterHandle::waiters_ahead).collect();
        assert_eq!(positions, [Some(0), Some(1), Some(2)]);

        for lease in leases.iter().rev() {
            harness.release(&lease.lease_id).await.unwrap();
            for later in &mut waiters[1..] {
                assert!(poll_once(later).is_none());
            }
            let granted = harness.finish(waiters.remove(0)).await.unwrap();
            assert_eq!(granted.permit, lease.permit);
        }
        assert!(nonzero_counts(&harness, "pawl_leases_lost_total").is_empty());
    });
}

#[test]
fn a_grant_that_raced_is_given_back_without_its_min_hold() {
    with_harness(SPEC, async |harness| {
        let leases = take_all(&harness, 2).await;
        let options = AcquireOptions {
            min_hold: Some(Duration::from_secs(20)),
            ..permits(2, 30)
        };
        let waiter = start_waiter(&harness, options).await;

        for lease in &leases {
            harness.release(&lease.lease_id).await.unwrap();
        }
        run_tasks().await;
        let granted = harness.finish(waiter).await.unwrap();
        harness.release(&granted.lease_id).await.unwrap();

        let other = acquire(&harness, permits(2, 1)).await.unwrap();
        assert_ne!(other.permit, granted.permit);
        assert!(acquire(&harness, permits(2, 5)).await.is_err());
    });
}

/// The backend is slow, so that each tick of the clock moves the acquire by at most one step.
#[test]
fn a_cancel_at_any_step_leaves_nothing_behind() {
    const TICK: Duration = Duration::from_millis(50);
    const RELEASE_TICK: u32 = 14;

    let mut has_been_granted = false;
    for cancel_tick in 0..30 {
        let has_been_granted = &mut has_been_granted;
        with_harness(SPEC, async |harness| {
            let other = harness.another_sidecar();
            other.apply_policies(vec![settings("p", SPEC)]);
            let _engine = other.start_engine();
            let mut leases = take_all(&other, 3).await;
            harness.set_latency(BackendOperation::Acquire, TICK);
            harness.set_latency(BackendOperation::Renew, TICK);

            let options = AcquireOptions {
                min_hold: Some(Duration::from_secs(30)),
                ..permits(3, 30)
            };
            let mut waiter = harness.begin_acquire("gpu", options).unwrap();
            for tick in 0..cancel_tick {
                if let Some(granted) = poll_once(&mut waiter) {
                    *has_been_granted = granted.is_ok();
                    return;
                }
                for lease in leases.extract_if(.., |_| tick == RELEASE_TICK) {
                    other.engine.release_now(&lease.lease_id);
                }
                harness.advance(TICK).await;
            }

            drop(waiter);
            for lease in &leases {
                other.engine.release_now(&lease.lease_id);
            }
            harness.advance_secs(1).await;

            for name in ALL_KEYS {
                let info = other.engine.inspect(&other.policy(), &key(name)).await;
                assert_eq!(info.unwrap().reason, None, "{name}, tick {cancel_tick}");
            }
            let counts = nonzero_counts(&harness, "pawl_lock_acquires_total");
            assert_eq!(counts, ["cancelled 1"]);
        });
    }
    assert!(has_been_granted, "the ticks do not cover all steps");
}

#[test]
fn a_lost_gate_costs_only_the_order() {
    with_harness(SPEC, async |harness| {
        let leases = take_all(&harness, 2).await;
        let first = start_waiter(&harness, permits(2, 30)).await;
        let second = start_waiter(&harness, permits(2, 30)).await;

        let (engine, policy, gate) = (&harness.engine, harness.policy(), key("gpu~q2"));
        let token = engine.inspect(&policy, &gate).await.unwrap().holders[0].token;
        engine
            .break_lease(&policy, &gate, token.unwrap(), "test")
            .unwrap();

        let mut numbers = BTreeSet::new();
        for (lease, waiter) in leases.iter().zip([first, second]) {
            harness.release(&lease.lease_id).await.unwrap();
            numbers.insert(harness.finish(waiter).await.unwrap().permit);
        }
        assert_eq!(numbers.len(), 2);
        assert!(nonzero_counts(&harness, "pawl_leases_lost_total").is_empty());
    });
}

#[test]
fn a_caller_skips_only_if_every_permit_is_in_use() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 3s, lockDelay: 5s}}";
    with_harness(spec, async |harness| {
        let skipping = AcquireOptions {
            skips_if_held: true,
            wait: None,
            ..permits(3, 0)
        };
        let leases = take_all(&harness, 3).await;
        let _gate_holder = start_waiter(&harness, permits(2, 30)).await;

        let refusal = harness.acquire_now("gpu", skipping.clone()).unwrap_err();
        assert!(
            matches!(refusal, EngineError::Held { reason, .. } if reason == BusyReason::Held),
            "{refusal:?}"
        );

        // Nobody uses the broken permit, although it stays closed for a while.
        let broken = &leases[2].grants[0];
        let engine = &harness.engine;
        engine
            .break_lease(&harness.policy(), &broken.key, broken.token, "test")
            .unwrap();
        let refusal = acquire(&harness, permits(3, 0)).await.unwrap_err();
        assert!(
            matches!(refusal, EngineError::Held { reason, .. } if !reason.allows_skip()),
            "{refusal:?}"
        );
        assert_eq!(acquire(&harness, skipping).await.unwrap().permit, Some(2));
    });
}

/// Inspections fail, so that the caller must queue at the permits. The backend is slow, so that
/// they cannot all be confirmed at the same instant.
#[test]
fn a_caller_does_not_skip_on_old_confirmations() {
    with_harness(SPEC, async |harness| {
        let other = harness.another_sidecar();
        other.apply_policies(vec![settings("p", SPEC)]);
        let _engine = other.start_engine();
        let leases = take_all(&other, 8).await;
        harness.set_latency(BackendOperation::Acquire, Duration::from_millis(100));
        let failure = ScriptedResponse::Fail(ErrorCategory::Unavailable, CallOutcome::NotApplied);
        harness.script.set(BackendOperation::Inspect, failure);

        let skipping = AcquireOptions {
            skips_if_held: true,
            ..permits(8, 30)
        };
        let mut waiter = harness.begin_acquire("gpu", skipping).unwrap();
        // After the first try, half a second is enough to confirm the permits.
        let mut steps_in_queue = 0;
        while steps_in_queue < 10 {
            assert!(poll_once(&mut waiter).is_none());
            steps_in_queue += u32::from(waiter.place().is_some());
            harness.advance(Duration::from_millis(50)).await;
        }

        for lease in &leases {
            other.engine.release_now(&lease.lease_id);
        }
        harness.finish(waiter).await.unwrap();
    });
}

#[test]
fn the_first_waiter_counts_for_each_permit_but_is_never_evicted() {
    let spec = "{backend: {memory: {}}, keys: {maxWaiters: 3}}";
    with_harness(spec, async |harness| {
        let leases = take_all(&harness, 4).await;
        let first = start_waiter(&harness, permits(4, 30)).await;

        let error = harness.begin_acquire("gpu", permits(4, 30)).unwrap_err();
        assert!(error.to_string().contains("max_waiters"), "{error}");

        harness.release(&leases[3].lease_id).await.unwrap();
        assert_eq!(harness.finish(first).await.unwrap().permit, Some(3));
    });
}

#[test]
fn a_backend_error_is_not_reported_as_a_busy_permit() {
    with_harness(SPEC, async |harness| {
        harness.grant("gpu");
        let failure = ScriptedResponse::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);
        harness.script.set(BackendOperation::Acquire, failure);

        for (seconds, skips_if_held) in [(0, false), (2, false), (2, true)] {
            let options = AcquireOptions {
                skips_if_held,
                ..permits(3, seconds)
            };
            let error = acquire(&harness, options).await.unwrap_err();
            assert!(matches!(error, EngineError::Backend { .. }), "{error:?}");
        }
    });
}

#[test]
fn the_base_key_decides_what_is_allowed() {
    with_harness(SPEC, async |harness| {
        let (engine, policy) = (&harness.engine, harness.policy());
        let granted = take_all(&harness, 2).await.remove(1).grants.remove(0);
        engine.inspect(&policy, &granted.key).await.unwrap();
        engine.last_success(&policy, &granted.key).await.unwrap();

        for error in [
            harness.begin_acquire("cpu", permits(2, 0)).unwrap_err(),
            harness.begin_acquire("gpu~2", wait_secs(0)).unwrap_err(),
            engine.inspect(&policy, &key("cpu~1")).await.unwrap_err(),
        ] {
            assert!(matches!(error, EngineError::KeyNotAllowed { .. }));
        }
    });
}

#[test]
fn permits_need_one_exclusive_key_with_room_for_a_suffix() {
    with_harness("{backend: {memory: {}}}", async |harness| {
        let shared = AcquireOptions {
            mode: LockMode::Shared,
            ..permits(2, 0)
        };
        let once = AcquireOptions {
            once: Some(OnceOptions::default()),
            ..permits(2, 0)
        };

        for result in [
            harness.begin_acquire("k", shared),
            harness.begin_acquire("k", once),
            harness.begin_multi_key_acquire(&["a", "b"], permits(2, 0)),
            harness.begin_acquire(&"k".repeat(252), permits(2, 0)),
        ] {
            let error = result.unwrap_err();
            assert!(
                matches!(error, EngineError::Invalid { field, .. } if field == "permits"),
                "{error:?}"
            );
        }
    });
}

#[test]
fn a_waiter_does_not_queue_behind_one_that_has_fewer_permits() {
    with_harness(SPEC, async |harness| {
        let _leases = take_all(&harness, 2).await;
        let _standby = start_waiter(&harness, permits(2, 30)).await;
        let newcomer = harness.acquire_now("gpu", permits(3, 30)).unwrap();
        assert_eq!(newcomer.permit, Some(2));

        let next = start_waiter(&harness, permits(3, 30)).await;
        harness.release(&newcomer.lease_id).await.unwrap();
        assert_eq!(next.await.unwrap().permit, Some(2));
    });
}

#[test]
fn a_waiter_that_was_admitted_is_not_refused_at_a_later_step() {
    let limits = EngineLimits {
        waiters: 6,
        ..EngineLimits::default()
    };
    let harness = Harness::new(limits);
    let spec = "{backend: {memory: {}}, keys: {maxHeld: 4}}";
    harness.apply_policies(vec![settings("p", spec)]);

    harness.run(async |harness| {
        let leases = take_all(&harness, 4).await;
        let mut waiters = Vec::new();
        for _ in 0..3 {
            waiters.push(start_waiter(&harness, permits(4, 30)).await);
        }
        assert!(harness.begin_acquire("gpu", permits(4, 30)).is_err());

        for (lease, waiter) in leases.iter().zip(waiters) {
            harness.release(&lease.lease_id).await.unwrap();
            assert_eq!(harness.finish(waiter).await.unwrap().permit, lease.permit);
        }
    });
}

#[test]
fn an_overload_does_not_empty_the_queue() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s}}";
    with_harness(spec, async |harness| {
        let leases = take_all(&harness, 16).await;
        let mut waiters = Vec::new();
        for _ in 0..6 {
            waiters.push(start_waiter(&harness, permits(16, 30)).await);
        }

        let _acquires = super::floods::overload(&harness).await;
        let refused = harness.begin_acquire("new", AcquireOptions::default());
        assert!(matches!(refused, Err(EngineError::Overloaded { .. })));

        harness.release(&leases[0].lease_id).await.unwrap();
        harness.finish(waiters.remove(0)).await.unwrap();
        for waiter in &mut waiters {
            assert!(poll_once(waiter).is_none());
        }
    });
}

#[test]
fn a_dead_waiter_blocks_the_gate_for_one_ttl_and_a_terminated_one_not_at_all() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 5s, lockDelay: 20s}}";
    for (is_terminated, max_seconds) in [(false, 5), (true, 0)] {
        with_harness(spec, async |harness| {
            let other = harness.another_sidecar();
            other.apply_policies(vec![settings("p", spec)]);
            let engine = other.start_engine();
            let leases = take_all(&harness, 3).await;
            let _first = start_waiter(&other, permits(3, 30)).await;

            if is_terminated {
                other.drain.start();
            } else {
                engine.abort();
            }
            run_tasks().await;
            for lease in &leases {
                harness.release(&lease.lease_id).await.unwrap();
            }

            // The dead waiter's queue entries reserve no permit.
            for lease in take_all(&harness, 3).await {
                harness.release(&lease.lease_id).await.unwrap();
            }
            let started_at = harness.engine.clock().now();
            acquire(&harness, permits(3, 30)).await.unwrap();
            let waited = harness.engine.clock().now().saturating_since(started_at);
            assert!(waited.as_secs() <= max_seconds, "{waited:?}");
        });
    }
}

#[test]
fn only_the_request_makes_a_key_a_gate() {
    let spec = "{backend: {memory: {}}, lease: {lockDelay: 20s}}";
    with_harness(spec, async |harness| {
        let _leases = take_all(&harness, 2).await;
        let _first = start_waiter(&harness, permits(2, 30)).await;
        let lock = harness.grant("cpu~q2");

        let view = harness.overview();
        let listed: BTreeSet<_> = view.leases.iter().map(|it| it.key.as_str()).collect();
        assert_eq!(listed, ["cpu~q2", "gpu", "gpu~1"].into());
        assert_eq!(view.lease_count, 3);

        harness.engine.release_with_delay(&lock.lease_id);
        assert!(harness.acquire_now("cpu~q2", wait_secs(0)).is_err());
    });
}
