//! What a try costs if another sidecar has the key: in backend calls, and on the manual clock.

use std::time::Duration;

use pawl_lock::{backend::BusyReason, permit::PermitCount};

use super::harness::{Harness, poll_once, run_tasks, settings, with_harness};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseInfo},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 30s, retain: 60s}}";
const PERMITS: u8 = 64;
/// The grace period of a try-lock on a backend without latency.
const GRACE: Duration = Duration::from_millis(10);

/// The result of an acquire, with its duration and the number of its acquire calls.
struct Cost {
    result: Result<LeaseInfo, EngineError>,
    elapsed: Duration,
    acquires: u64,
}

/// Runs a test with two sidecars, once for a plain try and once for a caller that skips.
fn with_two_sidecars(test: impl AsyncFn(&Harness, &Harness, AcquireOptions)) {
    for skips_if_held in [false, true] {
        with_harness(SPEC, async |one| {
            let two = one.another_sidecar();
            two.apply_policies(vec![settings("p", SPEC)]);
            let driver = two.start_engine();
            run_tasks().await;

            let options = AcquireOptions {
                skips_if_held,
                ..AcquireOptions::default()
            };
            test(&one, &two, options).await;
            driver.abort();
        });
    }
}

/// Acquires a key while the clock advances in steps of 1 ms.
async fn measure(harness: &Harness, name: &str, options: &AcquireOptions) -> Cost {
    let acquires = || harness.script.calls(BackendOperation::Acquire);
    let acquires_before = acquires();
    let mut elapsed = Duration::ZERO;
    let mut waiter = harness.begin_acquire(name, options.clone()).unwrap();

    loop {
        run_tasks().await;
        if let Some(result) = poll_once(&mut waiter) {
            let acquires = acquires() - acquires_before;
            return Cost {
                result,
                elapsed,
                acquires,
            };
        }

        let step = Duration::from_millis(1);
        harness.advance(step).await;
        elapsed += step;
    }
}

fn is_held(cost: &Cost) -> bool {
    matches!(
        cost.result,
        Err(EngineError::Held {
            reason: BusyReason::Held,
            ..
        })
    )
}

/// Locks a key twice in a row, and returns the second lease, whose hold may be retained.
async fn lock_twice(harness: &Harness, name: &str) -> LeaseInfo {
    let first = harness.grant(name);
    harness.release(&first.lease_id).await.unwrap();
    harness.grant(name)
}

fn with_permits(options: AcquireOptions) -> AcquireOptions {
    AcquireOptions {
        permits: Some(PermitCount::try_new(PERMITS.into()).unwrap()),
        ..options
    }
}

/// Takes all permits of `gpu` but the first.
fn take_other_permits(harness: &Harness) -> Vec<LeaseInfo> {
    let keys = (1..PERMITS).map(|number| format!("gpu~{number}"));
    keys.map(|key| harness.grant(&key)).collect()
}

#[test]
fn a_key_that_was_locked_twice_is_refused_like_any_other() {
    with_two_sidecars(async |holder, other, options| {
        holder.grant("once");
        let lease = lock_twice(holder, "twice").await;
        let plain = measure(other, "once", &options).await;

        let first = measure(other, "twice", &options).await;
        assert!(is_held(&first), "{:?}", first.result);
        assert!(first.elapsed <= plain.elapsed * 2, "{:?}", first.elapsed);
        assert!(first.acquires <= plain.acquires + 1, "{}", first.acquires);

        // The holder has announced its use once and for all.
        let second = measure(other, "twice", &options).await;
        assert_eq!(second.acquires, plain.acquires);
        assert_eq!(holder.script.calls(BackendOperation::Renew), 1);

        // After a renewal, the holder knows of no waiter. Still it must not retain the hold, which
        // nobody would ask it for.
        holder.advance_secs(11).await;
        holder.release(&lease.lease_id).await.unwrap();
        assert_eq!(holder.holder_count("twice").await, 0);
    });
}

#[test]
fn a_full_semaphore_costs_one_grace_period() {
    with_two_sidecars(async |holder, other, options| {
        holder.grant("gpu");
        take_other_permits(holder);

        let cost = measure(other, "gpu", &with_permits(options)).await;

        assert!(is_held(&cost), "{:?}", cost.result);
        assert!(cost.elapsed < GRACE * 2, "{:?}", cost.elapsed);
        assert_eq!(cost.acquires, 2);
        let inspections = other.script.calls(BackendOperation::Inspect);
        assert_eq!(inspections, u64::from(PERMITS));
    });
}

#[test]
fn the_last_free_permit_is_found_within_one_grace_period() {
    with_two_sidecars(async |holder, other, options| {
        take_other_permits(holder);
        let options = with_permits(options);

        for _ in 0..8 {
            let cost = measure(other, "gpu", &options).await;
            assert!(cost.elapsed < GRACE * 2, "{:?}", cost.elapsed);
            assert!(cost.acquires <= 3, "{}", cost.acquires);

            let lease = cost.result.unwrap();
            assert_eq!(lease.permit, Some(0));
            other.release(&lease.lease_id).await.unwrap();
        }
    });
}

/// The other permits are in their `minHold`, whose refusals have no grace period of their own.
#[test]
fn a_permit_whose_release_is_on_its_way_is_granted() {
    with_two_sidecars(async |holder, other, options| {
        let last = holder.grant("gpu");
        for number in 1..PERMITS {
            let closing = AcquireOptions {
                min_hold: Some(Duration::from_secs(20)),
                ..AcquireOptions::default()
            };
            let cost = measure(holder, &format!("gpu~{number}"), &closing).await;
            let lease = cost.result.unwrap();
            holder.release(&lease.lease_id).await.unwrap();
        }

        let mut waiter = other.begin_acquire("gpu", with_permits(options)).unwrap();
        for _ in 0..5 {
            assert!(poll_once(&mut waiter).is_none());
            other.advance(Duration::from_millis(1)).await;
        }
        holder.release(&last.lease_id).await.unwrap();

        assert_eq!(other.finish(waiter).await.unwrap().permit, Some(0));
    });
}

#[test]
fn a_permit_that_is_only_retained_counts_as_free() {
    with_two_sidecars(async |holder, other, options| {
        take_other_permits(holder);
        let lease = lock_twice(holder, "gpu").await;
        holder.release(&lease.lease_id).await.unwrap();
        assert_eq!(holder.holder_count("gpu").await, 1);

        let cost = measure(other, "gpu", &with_permits(options)).await;

        assert_eq!(cost.result.unwrap().permit, Some(0));
    });
}
