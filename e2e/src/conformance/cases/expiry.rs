//! The expiry of holds, their renewal, and the lock delay.

use std::time::Duration;

use pawl_lock::{
    Deadline,
    backend::{AcquireRequest, RenewResponse},
    lease::LockMode,
};
use tokio::time::{Instant, sleep};

use crate::{
    conformance::{
        CaseContext,
        context::{SHORT_TTL, skip_case},
    },
    harness::{AcquireRequestExt as _, TIMEOUT, assert_extended, ttl, wait_for},
};

/// When its sidecar dies, a hold expires after its ttl, and no earlier.
pub async fn a_hold_without_renewals_expires(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let short_ttl = ttl(SHORT_TTL.max(a.profile().min_ttl.as_duration()));
    let key = cx.new_key();
    let hold = AcquireRequest {
        ttl: short_ttl,
        ..cx.attempt(&key, &a.profile())
    };

    // Measure from before the request, because the hold cannot have started earlier.
    let requested_at = Instant::now();
    a.expect_granted(&hold).await;
    let min_lifetime = if cx.capabilities().holds_expire {
        b.expect_busy(&cx.attempt(&key, &b.profile())).await;
        short_ttl.as_duration()
    } else {
        sleep(short_ttl.as_duration() * 2).await;
        b.expect_busy(&cx.attempt(&key, &b.profile())).await;
        Duration::ZERO
    };

    drop(a);
    let next = cx.attempt(&key, &b.profile());
    b.acquire_when_free(
        &next,
        short_ttl.as_duration() + cx.capabilities().max_expiry_delay + TIMEOUT,
    )
    .await;

    assert!(
        requested_at.elapsed() + Deadline::GRANULARITY >= min_lifetime,
        "the hold expired {:?} after it was requested",
        requested_at.elapsed()
    );
}

/// A hold that is renewed in time outlives its ttl.
pub async fn renewal_extends_a_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let hold_ttl = Duration::from_secs(2).max(a.profile().min_ttl.as_duration());
    let key = cx.new_key();
    let hold = cx.attempt(&key, &a.profile()).with_ttl(hold_ttl);
    let token = a.expect_granted(&hold).await.token;

    for _ in 0..5 {
        sleep(hold_ttl / 4).await;
        let renewed = a.renew(&hold, token).await;
        assert_extended(renewed);
        b.expect_busy(&cx.attempt(&key, &b.profile())).await;
    }

    a.expect_released(&hold, token).await;
}

/// An expired hold cannot be renewed, whether the key is free or held by another attempt.
pub async fn a_lost_hold_is_never_renewed(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let hold = cx
            .attempt(&key, &a.profile())
            .with_mode(mode)
            .with_ttl(SHORT_TTL.max(a.profile().min_ttl.as_duration()));
        let token = a.expect_granted(&hold).await.token;

        if cx.capabilities().holds_expire {
            wait_for("the hold to expire")
                .until(async || b.inspect(&key).await.holders.is_empty())
                .await;
        } else {
            a.expect_released(&hold, token).await;
        }

        assert_eq!(
            a.renew(&hold, token).await,
            RenewResponse::NotOwner,
            "{mode}"
        );
        assert!(
            b.inspect(&key).await.holders.is_empty(),
            "the renewal acquired the key again"
        );

        let other = cx.attempt(&key, &b.profile());
        let other_token = b.expect_granted(&other).await.token;
        assert_eq!(
            a.renew(&hold, token).await,
            RenewResponse::NotOwner,
            "{mode}"
        );
        b.expect_released(&other, other_token).await;

        assert_eq!(
            a.renew(&hold, token).await,
            RenewResponse::NotOwner,
            "{mode}"
        );
        b.expect_granted(&cx.attempt(&key, &b.profile())).await;
    }
}

/// A repeated acquire extends the hold by its ttl from now.
pub async fn a_repeated_acquire_extends_a_hold(cx: &CaseContext) {
    if !cx.capabilities().holds_expire {
        skip_case("its holds do not expire");
    }

    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let short_ttl = SHORT_TTL.max(a.profile().min_ttl.as_duration());
    let hold = cx.attempt(&key, &a.profile()).with_ttl(short_ttl);
    a.expect_granted(&hold).await;

    let longer = AcquireRequest {
        ttl: ttl(short_ttl * 20),
        ..hold
    };
    a.expect_granted(&longer).await;

    sleep(short_ttl * 2).await;
    b.expect_busy(&cx.attempt(&key, &b.profile())).await;
    assert_eq!(b.inspect(&key).await.holders.len(), 1);
}

/// After a holder is lost, the key is not granted until the lock delay of the next attempt has
/// passed.
pub async fn the_lock_delay_follows_a_loss(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let short_ttl = SHORT_TTL.max(a.profile().min_ttl.as_duration());
    let hold = cx.attempt(&key, &a.profile()).with_ttl(short_ttl);
    let requested_at = Instant::now();
    a.expect_granted(&hold).await;
    drop(a);

    let delay = Duration::from_millis(1500);
    let next = AcquireRequest {
        lock_delay: delay,
        ..cx.attempt(&key, &b.profile())
    };
    let max_wait = short_ttl + cx.capabilities().max_expiry_delay + delay + TIMEOUT;
    b.acquire_when_free(&next, max_wait).await;

    let min_wait = if cx.capabilities().holds_expire {
        short_ttl + delay
    } else {
        delay
    };
    let tolerance = Duration::from_millis(150);
    assert!(
        requested_at.elapsed() + tolerance >= min_wait,
        "the key was granted after only {:?}",
        requested_at.elapsed()
    );
}

/// No lock delay follows a release or an abandoned hold.
pub async fn no_lock_delay_follows_a_release(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    a.expect_released(&hold, token).await;

    let with_lock_delay = || AcquireRequest {
        lock_delay: Duration::from_mins(1),
        ..cx.attempt(&key, &b.profile())
    };
    let second = with_lock_delay();
    let token = b.expect_granted(&second).await.token;
    b.expect_released(&second, token).await;

    let third = with_lock_delay();
    a.expect_granted(&third).await;
    a.abandon_until_settled(&third).await;
    b.expect_granted(&with_lock_delay()).await;
}
