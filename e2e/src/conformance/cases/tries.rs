//! The facts of a hold that a refused try sees.

use pawl_lock::backend::AcquireRequest;

use crate::conformance::Bed;

/// A hold shows whether its sidecar may keep it without a lease.
pub async fn a_hold_shows_whether_it_may_be_idle(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for may_idle in [false, true] {
        let key = bed.key();
        let hold = AcquireRequest {
            may_idle,
            ..bed.attempt(&key, &a.profile())
        };
        let token = a.take(&hold).await.token;
        for _ in 0..2 {
            let busy = b.refused(&bed.attempt(&key, &b.profile())).await;
            let holder = busy.holder.expect("somebody holds");
            assert_eq!(holder.may_be_idle, may_idle);
            let seen = b.inspect(&key).await.holders;
            assert_eq!((seen.len(), seen[0].may_be_idle), (1, may_idle));
            a.renew(&hold, token).await;
        }
        a.release(&hold, token).await;
    }
}
