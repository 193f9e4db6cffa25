//! Late calls do not undo the effect of newer ones.

use std::time::Duration;

use pawl_lock::{
    backend::{AcquireRequest, RenewResponse},
    lease::LockMode,
};

use crate::conformance::{
    Bed,
    bed::{LONG, SHORT, ttl},
};

/// A renewal or a repeated acquire with a smaller ttl does not shorten the hold, because it may have been sent before
/// the call that extended it.
pub async fn a_late_call_shortens_nothing(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = bed.key();
        let short = AcquireRequest {
            mode,
            ttl: ttl(SHORT.max(a.profile().min_ttl.as_duration())),
            ..bed.attempt(&key, &a.profile())
        };
        let long = AcquireRequest {
            ttl: ttl(LONG),
            ..short.clone()
        };
        let token = a.take(&long).await.token;
        let expires_in = async |after: &str| {
            let seen = b.inspect(&key).await.holders;
            assert_eq!(seen.len(), 1, "{mode}, after {after}");
            let left = seen[0].expires_in.expect("a holder shows its ttl");
            assert!(
                left + Duration::from_secs(15) > LONG,
                "{mode}, after {after}: {left:?}"
            );
        };
        for late in ["a late renewal", "a late acquire"] {
            let renewed = a.renew(&long, token).await;
            assert!(
                matches!(renewed, RenewResponse::Extended { .. }),
                "{renewed:?}"
            );
            expires_in("a renewal").await;
            if late == "a late renewal" {
                a.renew(&short, token).await;
            } else {
                a.take(&short).await;
            }
            expires_in(late).await;
        }
        a.release(&long, token).await;
    }
}
