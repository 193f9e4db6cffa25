//! Inspection, and the fence.

use std::time::Duration;

use pawl_lock::{
    FencingToken, Key,
    backend::{AcquireRequest, FenceResult, RenewResponse},
    lease::LockMode,
};

use crate::conformance::{
    Bed, Sidecar,
    bed::{LONG, owner, renewal},
};

/// Inspection shows no holder, one, or several, and the number of waiters.
pub async fn inspect_shows_holders_and_waiters(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    let seen = a.inspect(&key).await;
    assert!(seen.holders.is_empty() && seen.waiters == 0, "{seen:?}");
    let shared = |name| AcquireRequest {
        mode: LockMode::Shared,
        owner: owner(name),
        ..bed.attempt(&key, &a.profile())
    };
    // Nearly the longest owner, in characters of three bytes.
    let long = "锁".repeat(42);
    let holds = [
        (&a, shared(&long)),
        (&b, shared("with a blank, a | and a \"")),
    ];
    for (sidecar, hold) in &holds {
        sidecar.take(hold).await;
    }
    if a.profile().has_queue {
        let waiting = bed.waiter(&key, &a.profile(), Duration::ZERO);
        a.refused(&waiting).await;
        assert_eq!(b.inspect(&key).await.waiters, 1);
    }
    let mut seen = b.inspect(&key).await.holders;
    seen.sort_by(|x, y| x.owner.cmp(&y.owner));
    let owners: Vec<&str> = seen.iter().map(|holder| holder.owner.as_str()).collect();
    assert_eq!(owners, ["with a blank, a | and a \"", &long]);
    for holder in &seen {
        assert_eq!(holder.mode, LockMode::Shared);
        assert!(
            holder
                .held_for
                .is_none_or(|held| held < Duration::from_secs(30)),
            "{holder:?}"
        );
        assert!(
            holder.expires_in.is_none_or(|left| left <= LONG),
            "{holder:?}"
        );
    }
}

/// A renewal may change the owner, because another lease uses the hold.
pub async fn renewal_shows_the_new_owner(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = bed.key();
        let hold = AcquireRequest {
            mode,
            owner: owner("before"),
            ..bed.attempt(&key, &a.profile())
        };
        let token = a.take(&hold).await.token;
        let mut renew = renewal(&hold, token);
        renew.owner = owner("after");
        let renewed = a.backend.renew(&renew).await.expect("it is answered");
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
        assert_eq!(
            b.inspect(&key).await.holders[0].owner,
            owner("after"),
            "{mode}"
        );
    }
}

/// The answer to a refused attempt names the holder.
pub async fn busy_shows_the_holder(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    let hold = AcquireRequest {
        owner: owner("the holder"),
        ..bed.attempt(&key, &a.profile())
    };
    let token = a.take(&hold).await.token;
    let busy = b.refused(&bed.attempt(&key, &b.profile())).await;
    let holder = busy.holder.expect("there is a holder");
    assert_eq!(
        (holder.owner, holder.mode),
        (owner("the holder"), LockMode::Exclusive)
    );
    assert!(holder.token.is_none_or(|shown| shown == token));
    assert!(holder.held_for.is_some());
    assert!(
        busy.retry_in.is_some_and(|retry| retry <= LONG),
        "{:?}",
        busy.retry_in
    );
}

async fn present(sidecar: &Sidecar, key: &Key, token: u64) -> FenceResult {
    let token = FencingToken::try_new(token).expect("a valid token");
    sidecar
        .backend
        .fence(key, token)
        .await
        .expect("the fence answers")
}

fn stale(highest: u64) -> FenceResult {
    FenceResult::Stale {
        highest: FencingToken::try_new(highest).expect("a valid token"),
    }
}

/// An equal or larger token passes and is remembered, a smaller one is stale; also at the limits of the range.
pub async fn a_fence_remembers_the_highest(bed: &Bed) {
    let a = bed.sidecar().await;
    let (key, other) = (bed.key(), bed.key());
    let most = FencingToken::MAX.get();
    for (token, verdict) in [
        (10, FenceResult::Newest),
        (10, FenceResult::Newest),
        (9, stale(10)),
        (11, FenceResult::Newest),
        (10, stale(11)),
        (most - 1, FenceResult::Newest),
        (most - 2, stale(most - 1)),
        (most, FenceResult::Newest),
        (most - 1, stale(most)),
    ] {
        assert_eq!(present(&a, &key, token).await, verdict, "token {token}");
    }
    assert_eq!(present(&a, &other, 1).await, FenceResult::Newest);
}

/// All sidecars share the fence, and it does not depend on holds or waiters.
pub async fn a_fence_is_shared_by_all_sidecars(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    a.take(&bed.attempt(&key, &a.profile())).await;
    assert_eq!(present(&a, &key, 1000).await, FenceResult::Newest);
    assert_eq!(present(&b, &key, 999).await, stale(1000));
    assert_eq!(present(&b, &key, 1001).await, FenceResult::Newest);
    assert_eq!(present(&a, &key, 1000).await, stale(1001));
}

/// A server with the suite's configuration has no fatal finding.
pub async fn a_good_server_has_no_fatal_finding(bed: &Bed) {
    let a = bed.sidecar().await;
    let findings = a.backend.check().await.expect("the server is reached");
    assert!(
        !findings.iter().any(|finding| finding.is_fatal),
        "{findings:?}"
    );
}
