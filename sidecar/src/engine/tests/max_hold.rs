//! Tests of renewals that change a lease's `maxHold`.

use std::time::Duration;

use pawl_lock::LossReason;

use super::harness::{Harness, with_harness};
use crate::engine::{AcquireOptions, EngineError, LeaseId, LeaseInfo, RenewOptions};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, maxHold: 1m}}";

fn grant_with_max_hold(harness: &Harness, seconds: u64) -> LeaseId {
    let options = AcquireOptions {
        max_hold: Some(Duration::from_secs(seconds)),
        ..AcquireOptions::default()
    };
    harness.acquire_now("a", options).unwrap().lease_id
}

async fn set_max_hold(
    harness: &Harness,
    lease: &LeaseId,
    seconds: u64,
) -> Result<LeaseInfo, EngineError> {
    let options = RenewOptions {
        max_hold: Some(Duration::from_secs(seconds)),
        ..RenewOptions::default()
    };
    harness.engine.renew(lease, options).await
}

/// Asserts that the lease ends because of its `maxHold`, during the last of the next `seconds`.
async fn assert_ends_after(harness: &Harness, lease: &LeaseId, seconds: u64) {
    harness.advance_secs(seconds - 1).await;
    harness.engine.get_lease(lease).unwrap();

    harness.advance_secs(1).await;
    assert!(matches!(
        harness.engine.get_lease(lease),
        Err(EngineError::Lost {
            reason: LossReason::MaxHold,
            ..
        })
    ));
}

#[test]
fn a_longer_max_hold_counts_from_the_grant_and_stays_within_the_policy() {
    with_harness(SPEC, async |harness| {
        let lease = grant_with_max_hold(&harness, 5);
        harness.advance_secs(2).await;

        assert!(matches!(
            set_max_hold(&harness, &lease, 61).await,
            Err(EngineError::Invalid {
                field: "maxHold",
                ..
            })
        ));
        set_max_hold(&harness, &lease, 20).await.unwrap();
        assert_ends_after(&harness, &lease, 18).await;
    });
}

#[test]
fn a_shorter_max_hold_keeps_the_reported_expiry() {
    with_harness(SPEC, async |harness| {
        let lease = grant_with_max_hold(&harness, 60);
        set_max_hold(&harness, &lease, 1).await.unwrap();
        assert_ends_after(&harness, &lease, 10).await;
    });
}

#[test]
fn a_longer_max_hold_does_not_revive_a_lease() {
    with_harness(SPEC, async |harness| {
        let lease = grant_with_max_hold(&harness, 5);
        harness.jump_clock(Duration::from_secs(5));

        let result = set_max_hold(&harness, &lease, 20).await;
        assert!(
            matches!(result, Err(EngineError::Lost { .. })),
            "{result:?}"
        );
    });
}
