//! Tokens increase.

use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, RenewRequest, RenewResponse},
    lease::LockMode,
};

use crate::conformance::{
    Bed, Sidecar,
    bed::{PATIENCE, SHORT, renewal, ttl},
};

/// A repeated acquire returns the token of the lost answer.
pub async fn asking_again_has_the_same_token(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = bed.key();
        let hold = AcquireRequest {
            mode,
            ..bed.attempt(&key, &a.profile())
        };
        let first = a.take(&hold).await.token;
        let second = a.take(&hold).await.token;
        assert_eq!(first, second, "{mode}");
        assert_eq!(b.inspect(&key).await.holders.len(), 1, "{mode}");
        a.release(&hold, first).await;
    }
}

/// Fast cycles on one sidecar.
pub async fn tokens_climb_from_hold_to_hold(bed: &Bed) {
    let a = bed.sidecar().await;
    let key = bed.key();
    let mut last = None;
    for _ in 0..200 {
        let hold = bed.attempt(&key, &a.profile());
        let token = a.take(&hold).await.token;
        assert!(Some(token) > last, "{token} after {last:?}");
        last = Some(token);
        a.release(&hold, token).await;
    }
}

/// Across sidecars, releases, crashes and new connections.
pub async fn tokens_climb_across_sidecars_and_expiry(bed: &Bed) {
    let key = bed.key();
    let mut last: Option<BackendToken> = None;
    let mut climbs = |token: BackendToken| {
        assert!(Some(token) > last, "{token} after {last:?}");
        last = Some(token);
    };
    for _ in 0..3 {
        let [a, b] = bed.sidecars().await;
        let hold = bed.attempt(&key, &a.profile());
        let token = a
            .take_in_the_end(&hold, PATIENCE + bed.traits().death_seen_within)
            .await
            .token;
        climbs(token);
        a.release(&hold, token).await;
        let dying = AcquireRequest {
            ttl: ttl(SHORT.max(b.profile().min_ttl.as_duration())),
            ..bed.attempt(&key, &b.profile())
        };
        climbs(b.take(&dying).await.token);
    }
}

/// Each shared holder has its own token, larger than all earlier ones.
pub async fn shared_tokens_are_unique_and_climb(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    let mut last = None;
    for _ in 0..10 {
        for sidecar in [&a, &b] {
            let hold = AcquireRequest {
                mode: LockMode::Shared,
                ..bed.attempt(&key, &a.profile())
            };
            let token = sidecar.take(&hold).await.token;
            assert!(Some(token) > last, "{token} after {last:?}");
            last = Some(token);
        }
    }
}

/// A renewal that requests a new token gets one that is larger than all tokens granted meanwhile, and the hold keeps
/// it.
pub async fn a_renewal_brings_a_new_token(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for mode in [LockMode::Shared, LockMode::Exclusive] {
        let key = bed.key();
        let of = |sidecar: &Sidecar| AcquireRequest {
            mode,
            ..bed.attempt(&key, &sidecar.profile())
        };
        let hold = of(&a);
        let mut own = a.take(&hold).await.token;
        let mut last = own;
        for _ in 0..5 {
            if mode == LockMode::Shared {
                let other = of(&b);
                let token = b.take(&other).await.token;
                assert!(token > last, "{token} after {last}");
                last = token;
            }
            let request = RenewRequest {
                needs_new_token: true,
                ..renewal(&hold, own)
            };
            let renewed = a.backend.renew(&request).await;
            let Ok(RenewResponse::Extended {
                token: Some(token), ..
            }) = renewed
            else {
                panic!("{mode}: it has no new token: {renewed:?}");
            };
            assert!(token > last, "{mode}: {token} after {last}");
            assert_eq!(a.take(&hold).await.token, token, "{mode}: read back");
            (own, last) = (token, token);
        }
        a.release(&hold, own).await;
    }
}
