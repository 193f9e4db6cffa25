//! Tests of the limits on calls in flight, and of a sidecar that cannot keep up with its renewals
//! (invariant: Bounded resources).

use std::time::Duration;

use pawl_lock::{backend::BackendProfile, lease::LockMode, token::TOKENS_PER_MILLISECOND};

use super::floods::overload;
use super::harness::{
    Harness, ScriptedResponse, key, poll_once, run_tasks, settings, wait_secs, with_harness,
};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseId},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s}}";
const MAX_RENEWALS: usize = BackendProfile::MEMORY.max_renewals;
const MAX_CALLS: usize = BackendProfile::MEMORY.max_calls;

fn grant_many(harness: &Harness, count: usize) -> Vec<LeaseId> {
    (0..count)
        .map(|number| harness.grant(&format!("held/{number}")).lease_id)
        .collect()
}

fn count_held(harness: &Harness, leases: &[LeaseId]) -> usize {
    let is_held = |lease: &&LeaseId| harness.engine.get_lease(lease).is_ok();
    leases.iter().filter(is_held).count()
}

fn is_shedding(harness: &Harness) -> bool {
    let result = harness.begin_acquire("new", AcquireOptions::default());
    matches!(result, Err(EngineError::Overloaded { .. }))
}

#[test]
fn acquires_that_hang_delay_neither_renewals_nor_releases() {
    with_harness(SPEC, async |harness| {
        let leases = grant_many(&harness, 2);
        harness
            .script
            .set(BackendOperation::Acquire, ScriptedResponse::Hang);
        harness.advance_secs(3).await;

        let tries: Vec<_> = (0..3 * MAX_CALLS)
            .map(|number| harness.begin_acquire(&number.to_string(), AcquireOptions::default()))
            .collect();
        harness.release(&leases[0]).await.unwrap();
        harness.advance(Duration::from_millis(500)).await;

        let sent = harness.script.calls(BackendOperation::Acquire);
        assert!(sent < MAX_CALLS as u64, "{sent}");
        assert_eq!(harness.script.calls(BackendOperation::Renew), 1);
        assert_eq!(harness.holder_count("held/0").await, 0);

        // A queued call waits for at most one timeout.
        harness.advance_secs(4).await;
        for mut waiter in tries.into_iter().map(Result::unwrap) {
            let result = poll_once(&mut waiter);
            assert!(
                matches!(result, Some(Err(EngineError::Backend { .. }))),
                "{result:?}"
            );
        }
    });
}

#[test]
fn the_deadline_of_a_queued_acquire_counts_from_when_it_is_sent() {
    with_harness(SPEC, async |harness| {
        harness.set_latency(BackendOperation::Acquire, Duration::from_secs(1));
        let mut waiters: Vec<_> = (0..8)
            .map(|number| harness.begin_acquire(&number.to_string(), AcquireOptions::default()))
            .collect();

        let last = waiters.pop().unwrap().unwrap();
        let granted = harness.finish(last).await.unwrap();
        let remaining = granted.deadline.remaining(harness.engine.clock().now());
        assert_eq!(remaining, Duration::from_millis(8_898));
    });
}

#[test]
fn new_acquires_are_refused_while_renewals_are_behind_and_no_lease_is_lost() {
    with_harness(SPEC, async |harness| {
        // One round of renewals takes 6 s, instead of at most a third of the ttl.
        let leases = grant_many(&harness, 6 * MAX_RENEWALS);
        harness.set_latency(BackendOperation::Renew, Duration::from_secs(1));

        let mut shedding_seconds = 0;
        for _ in 0..20 {
            harness.advance_secs(1).await;
            shedding_seconds += u32::from(is_shedding(&harness));
        }
        assert!(shedding_seconds >= 5, "{shedding_seconds}");
        assert_eq!(count_held(&harness, &leases), leases.len());

        harness
            .script
            .set(BackendOperation::Renew, ScriptedResponse::Forward);
        harness.advance_secs(2).await;
        assert!(!is_shedding(&harness));
    });
}

#[test]
fn an_overloaded_backend_refuses_only_its_own_new_work() {
    with_harness(SPEC, async |harness| {
        harness.apply_policies(vec![settings("p", SPEC), settings("other", SPEC)]);
        let _acquires = overload(&harness).await;

        let refusal = harness.begin_acquire("new", AcquireOptions::default());
        let refusal = refusal.unwrap_err().to_string();
        assert!(refusal.contains("the backend cannot keep up"), "{refusal}");
        assert!(!refusal.contains("CPU"), "{refusal}");

        let other = harness.engine.find_policy("other").unwrap();
        let options = AcquireOptions::default();
        let result = harness.engine.begin_acquire(&other, key("k"), options);
        assert!(result.is_ok());
    });
}

#[test]
fn a_sidecar_that_cannot_renew_all_leases_keeps_as_many_as_it_can() {
    with_harness(SPEC, async |harness| {
        // Four rounds of calls fit between the first renewal and the deadline.
        let leases = grant_many(&harness, 8 * MAX_RENEWALS);
        harness.set_latency(BackendOperation::Renew, Duration::from_millis(1_500));

        harness.advance_secs(30).await;
        let held = count_held(&harness, &leases);
        assert!((4 * MAX_RENEWALS..leases.len()).contains(&held), "{held}");

        // Cleanup has had its share in the meantime.
        let cleanups = [BackendOperation::Abandon, BackendOperation::Release];
        let cleanups: u64 = cleanups.map(|call| harness.script.calls(call)).iter().sum();
        assert!(cleanups >= (leases.len() - held) as u64, "{cleanups}");

        // Within one ttl after the pressure has ended, everything is back to normal.
        harness
            .script
            .set(BackendOperation::Renew, ScriptedResponse::Forward);
        harness.advance_secs(10).await;
        assert_eq!(count_held(&harness, &leases), held);
        assert_eq!(harness.slot_count(), held);
        assert!(!is_shedding(&harness));
    });
}

#[test]
fn an_unreachable_backend_is_not_reported_as_overload() {
    with_harness(SPEC, async |harness| {
        let _leases = grant_many(&harness, 4 * MAX_RENEWALS);
        harness.script.set_all(&ScriptedResponse::Hang);

        for _ in 0..9 {
            harness.advance_secs(1).await;
            assert!(!is_shedding(&harness));
        }
    });
}

#[test]
fn renewals_that_a_stall_has_synchronized_are_spread_again() {
    const LEASES: u64 = 1_000;

    with_harness(SPEC, async |harness| {
        let _leases = grant_many(&harness, usize::try_from(LEASES).unwrap());
        let renewals = || harness.script.calls(BackendOperation::Renew);
        harness.jump_clock(Duration::from_secs(6));
        run_tasks().await;
        assert_eq!(renewals(), LEASES);

        let mut largest_burst = 0;
        for _ in 0..67 {
            let before = renewals();
            harness.advance(Duration::from_millis(50)).await;
            largest_burst = largest_burst.max(renewals() - before);
        }
        assert!(renewals() >= 2 * LEASES, "no renewal is postponed");
        assert!(largest_burst < LEASES / 3, "{largest_burst}");
    });
}

#[test]
fn more_shared_waiters_than_a_hold_has_tokens_are_all_granted() {
    with_harness(SPEC, async |harness| {
        let writer = harness.grant("a");
        let shared = AcquireOptions {
            mode: LockMode::Shared,
            ..wait_secs(5)
        };
        let readers: Vec<_> = (0..TOKENS_PER_MILLISECOND + 76)
            .map(|_| harness.begin_acquire("a", shared.clone()).unwrap())
            .collect();
        harness.release(&writer.lease_id).await.unwrap();

        let mut last_token = writer.grants[0].token;
        for reader in readers {
            let token = harness.finish(reader).await.unwrap().grants[0].token;
            assert!(token > last_token);
            last_token = token;
        }
    });
}
