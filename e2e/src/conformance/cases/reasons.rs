//! The reason of a busy response, and its agreement with an inspection (invariant: No silent
//! failure).

use std::time::Duration;

use pawl_lock::{
    backend::{AcquireRequest, AcquireResponse, BusyReason, ReleaseRequest, RenewRequest, Vacancy},
    lease::LockMode,
    profile::ExpiryMode,
};
use tokio::time::sleep;

use crate::{
    conformance::{CaseContext, context::SHORT_TTL},
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, TIMEOUT, assert_extended, expect_response,
        release_request, renew_request, wait_for,
    },
};

/// Returns the reason that an inspection gives for refusing `attempt`.
async fn inspected_reason(sidecar: &BackendHandle, attempt: &AcquireRequest) -> Option<BusyReason> {
    let inspection = sidecar.inspect(&attempt.key).await;
    inspection.busy_reason(attempt.lock_delay, attempt.order)
}

/// Asserts that both an acquire and an inspection refuse `attempt` for this reason.
async fn expect_reason(sidecar: &BackendHandle, attempt: &AcquireRequest, reason: BusyReason) {
    let busy = sidecar.expect_busy(attempt).await;
    assert_eq!(busy.reason, reason, "{busy:?}");
    assert_eq!(inspected_reason(sidecar, attempt).await, Some(reason));
}

/// A conflicting hold of either mode is the reason `held`, until it is released.
pub async fn a_hold_in_use_is_held(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for (hold_mode, attempt_mode) in [
        (LockMode::Exclusive, LockMode::Exclusive),
        (LockMode::Exclusive, LockMode::Shared),
        (LockMode::Shared, LockMode::Exclusive),
    ] {
        let key = cx.new_key();
        let hold = cx.attempt(&key, &a.profile()).with_mode(hold_mode);
        let token = a.expect_granted(&hold).await.token;

        let attempt = cx.attempt(&key, &b.profile()).with_mode(attempt_mode);
        expect_reason(&b, &attempt, BusyReason::Held).await;

        a.expect_released(&hold, token).await;
        assert_eq!(inspected_reason(&a, &attempt).await, None);
    }
}

/// A key that was released within its `minHold` has the reason `min_hold`.
pub async fn a_released_hold_reports_its_min_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    let release = ReleaseRequest {
        remaining_min_hold: LONG_TTL / 2,
        ..release_request(&hold, token)
    };
    expect_response("release", a.backend.release(&release)).await;

    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let attempt = cx.attempt(&key, &b.profile()).with_mode(mode);
        expect_reason(&b, &attempt, BusyReason::MinHold).await;
    }
}

/// A hold that a renewal has declared vacant is neither held nor idle. The next hold is not vacant.
pub async fn a_vacant_hold_reports_why_it_is_kept(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let attempt = || cx.attempt(&key, &b.profile());

    for (vacancy, mode) in [
        (Vacancy::Reserved, LockMode::Exclusive),
        (Vacancy::LockDelay, LockMode::Exclusive),
        (Vacancy::LockDelay, LockMode::Shared),
    ] {
        let hold = AcquireRequest {
            mode,
            may_idle: mode == LockMode::Exclusive,
            ..cx.attempt(&key, &a.profile())
        };
        let token = a.expect_granted(&hold).await.token;
        // After this renewal, a backend may extend the hold by a heartbeat alone.
        assert_extended(a.renew(&hold, token).await);
        expect_reason(&b, &attempt(), BusyReason::Held).await;

        let renewal = RenewRequest {
            vacancy: Some(vacancy),
            ..renew_request(&hold, token)
        };
        assert_extended(expect_response("renew", a.backend.renew(&renewal)).await);
        expect_reason(&b, &attempt(), vacancy.into()).await;
        assert!(!b.inspect(&key).await.holders[0].may_be_idle);

        // A shared hold that is in use outweighs a vacant one.
        if mode == LockMode::Shared {
            let other = attempt().with_mode(mode);
            b.expect_granted(&other).await;
            expect_reason(&b, &attempt(), BusyReason::Held).await;
        }

        a.expect_released(&hold, token).await;
    }
}

/// A holder that has been dead for longer than its ttl is gone or overdue, even for a sidecar that
/// has never seen the key.
pub async fn a_dead_holder_is_not_held_after_its_ttl(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let short_ttl = SHORT_TTL.max(a.profile().min_ttl.as_duration());
    let hold = cx.attempt(&key, &a.profile()).with_ttl(short_ttl);
    a.expect_granted(&hold).await;
    drop(a);

    // Some servers report their time in whole seconds.
    let margin = match b.profile().expiry {
        ExpiryMode::Ttl => cx.capabilities().max_expiry_delay + Duration::from_millis(100),
        ExpiryMode::Observed => Duration::from_secs(2),
    };
    sleep(short_ttl + margin).await;

    let attempt = cx.attempt(&key, &b.profile());
    let inspected = inspected_reason(&b, &attempt).await;
    assert!(
        matches!(inspected, None | Some(BusyReason::Overdue)),
        "{inspected:?}"
    );
    if let AcquireResponse::Busy(busy) = b.acquire(&attempt).await {
        assert_eq!(
            (busy.reason, inspected),
            (BusyReason::Overdue, Some(BusyReason::Overdue))
        );
    }
}

/// After a hold has expired, the reason is `lock_delay` for an attempt that has one.
pub async fn an_expired_hold_reports_the_lock_delay(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let short_ttl = SHORT_TTL.max(a.profile().min_ttl.as_duration());
    let hold = cx.attempt(&key, &a.profile()).with_ttl(short_ttl);
    a.expect_granted(&hold).await;
    drop(a);

    let attempt = || AcquireRequest {
        lock_delay: LONG_TTL,
        ..cx.attempt(&key, &b.profile())
    };
    wait_for("the lock delay")
        .within(short_ttl + cx.capabilities().max_expiry_delay + TIMEOUT)
        .until(async || b.expect_busy(&attempt()).await.reason == BusyReason::LockDelay)
        .await;

    expect_reason(&b, &attempt(), BusyReason::LockDelay).await;
    assert_eq!(b.expect_busy(&attempt()).await.holder, None);
}

/// A shared attempt that only an exclusive waiter keeps out has the reason `reserved`, although the
/// key has a holder.
pub async fn a_key_that_is_kept_for_a_waiter_is_reserved(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let key = cx.new_key();
    let shared = || cx.attempt(&key, &a.profile()).with_mode(LockMode::Shared);
    a.expect_granted(&shared()).await;
    b.expect_busy(&cx.waiter(&key, &b.profile(), Duration::from_secs(1)))
        .await;

    let busy = c.expect_busy(&shared()).await;
    assert_eq!((busy.reason, busy.holder), (BusyReason::Reserved, None));
}
