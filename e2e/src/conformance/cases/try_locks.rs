//! What a try-lock learns about the hold that blocks it.

use pawl_lock::backend::{AcquireRequest, BusyReason, RenewRequest, Vacancy};

use crate::{
    conformance::CaseContext,
    harness::{assert_extended, expect_response, renew_request},
};

/// Other sidecars can see whether a hold may be retained without a lease, both before and after a
/// renewal.
pub async fn a_hold_shows_whether_it_may_be_idle(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for may_idle in [false, true] {
        let key = cx.new_key();
        let hold = AcquireRequest {
            may_idle,
            ..cx.attempt(&key, &a.profile())
        };
        let token = a.expect_granted(&hold).await.token;

        for _ in 0..2 {
            let busy = b.expect_busy(&cx.attempt(&key, &b.profile())).await;
            let holder = busy.holder.expect("the response should name a holder");
            assert_eq!(holder.may_be_idle, may_idle);
            let holders = b.inspect(&key).await.holders;
            assert_eq!((holders.len(), holders[0].may_be_idle), (1, may_idle));
            a.renew(&hold, token).await;
        }

        a.expect_released(&hold, token).await;
    }
}

/// A renewal can announce that a hold is in use, also after a heartbeat has extended it. If that
/// call arrives late, it does not hide that the hold has become vacant.
pub async fn a_hold_can_announce_its_use(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let hold = AcquireRequest {
        may_idle: true,
        ..cx.attempt(&key, &a.profile())
    };
    let token = a.expect_granted(&hold).await.token;
    a.renew(&hold, token).await;

    let announcement = RenewRequest {
        bypasses_heartbeat: true,
        ends_retention: true,
        ..renew_request(&hold, token)
    };
    let vacancy = RenewRequest {
        vacancy: Some(Vacancy::Reserved),
        ..renew_request(&hold, token)
    };
    for (request, reason) in [
        (&announcement, BusyReason::Held),
        (&vacancy, BusyReason::Reserved),
        (&announcement, BusyReason::Reserved),
    ] {
        assert_extended(expect_response("renew", a.backend.renew(request)).await);

        let busy = b.expect_busy(&cx.attempt(&key, &b.profile())).await;
        assert_eq!((busy.may_be_idle(), busy.reason), (false, reason));
    }

    a.expect_released(&hold, token).await;
}
