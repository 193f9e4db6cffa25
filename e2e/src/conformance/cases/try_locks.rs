//! What a try-lock learns about the hold that blocks it.

use pawl_lock::backend::AcquireRequest;

use crate::conformance::CaseContext;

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
