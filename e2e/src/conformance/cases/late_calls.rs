//! Late calls do not undo the effect of newer ones.

use std::time::Duration;

use pawl_lock::lease::LockMode;

use crate::{
    conformance::{CaseContext, context::SHORT_TTL},
    harness::{AcquireRequestExt as _, LONG_TTL, assert_extended},
};

/// A renewal or a repeated acquire with a smaller ttl does not shorten the hold, because it may
/// have been sent before the call that extended the hold.
pub async fn a_late_call_does_not_shorten_a_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let short = cx
            .attempt(&key, &a.profile())
            .with_mode(mode)
            .with_ttl(SHORT_TTL.max(a.profile().min_ttl.as_duration()));
        let long = short.clone().with_ttl(LONG_TTL);
        let token = a.expect_granted(&long).await.token;

        let assert_not_shortened = async |after: &str| {
            let holders = b.inspect(&key).await.holders;
            assert_eq!(holders.len(), 1, "{mode}, after {after}");
            let remaining = holders[0]
                .expires_in
                .expect("a holder should report its remaining ttl");
            assert!(
                remaining + Duration::from_secs(15) > LONG_TTL,
                "{mode}, after {after}: {remaining:?}"
            );
        };

        for late in ["a late renewal", "a late acquire"] {
            let renewed = a.renew(&long, token).await;
            assert_extended(renewed);
            assert_not_shortened("a renewal").await;

            if late == "a late renewal" {
                a.renew(&short, token).await;
            } else {
                a.expect_granted(&short).await;
            }
            assert_not_shortened(late).await;
        }

        a.expect_released(&long, token).await;
    }
}
