//! Inspecting keys, and checking the server.

use std::time::Duration;

use pawl_lock::lease::LockMode;

use crate::{
    conformance::CaseContext,
    harness::{AcquireRequestExt as _, LONG_TTL, assert_extended, owner, renew_request},
};

/// An inspection lists all holders of a key, if any, and counts its waiters.
pub async fn inspect_shows_holders_and_waiters(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let inspection = a.inspect(&key).await;
    assert!(
        inspection.holders.is_empty() && inspection.waiters == 0,
        "{inspection:?}"
    );

    let shared = |name| {
        cx.attempt(&key, &a.profile())
            .with_mode(LockMode::Shared)
            .with_owner(name)
    };
    // Almost the longest valid owner, made of three-byte characters.
    let long_name = "锁".repeat(42);
    let holds = [
        (&a, shared(&long_name)),
        (&b, shared("with a blank, a | and a \"")),
    ];
    for (sidecar, hold) in &holds {
        sidecar.expect_granted(hold).await;
    }

    if a.profile().has_queue {
        let waiting = cx.waiter(&key, &a.profile(), Duration::ZERO);
        a.expect_busy(&waiting).await;
        assert_eq!(b.inspect(&key).await.waiters, 1);
    }

    let mut holders = b.inspect(&key).await.holders;
    holders.sort_by(|x, y| x.owner.cmp(&y.owner));
    let owners: Vec<&str> = holders.iter().map(|holder| holder.owner.as_str()).collect();
    assert_eq!(owners, ["with a blank, a | and a \"", &long_name]);
    for holder in &holders {
        assert_eq!(holder.mode, LockMode::Shared);
        assert!(
            holder
                .held_for
                .is_none_or(|held| held < Duration::from_secs(30)),
            "{holder:?}"
        );
        assert!(
            holder
                .expires_in
                .is_none_or(|remaining| remaining <= LONG_TTL),
            "{holder:?}"
        );
    }
}

/// A renewal can change the owner, which happens when another lease takes over the hold.
pub async fn renewal_shows_the_new_owner(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let hold = cx
            .attempt(&key, &a.profile())
            .with_mode(mode)
            .with_owner("before");
        let token = a.expect_granted(&hold).await.token;

        let mut request = renew_request(&hold, token);
        request.owner = owner("after");
        let renewed = a
            .backend
            .renew(&request)
            .await
            .expect("the call should succeed");
        assert_extended(renewed);

        assert_eq!(
            b.inspect(&key).await.holders[0].owner,
            owner("after"),
            "{mode}"
        );
    }
}

/// A busy response describes the current holder.
pub async fn a_busy_response_shows_the_holder(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let hold = cx.attempt(&key, &a.profile()).with_owner("the holder");
    let token = a.expect_granted(&hold).await.token;

    let busy = b.expect_busy(&cx.attempt(&key, &b.profile())).await;
    let holder = busy.holder.expect("the response should name a holder");
    assert_eq!(
        (holder.owner, holder.mode),
        (owner("the holder"), LockMode::Exclusive)
    );
    assert!(holder.token.is_none_or(|reported| reported == token));
    assert!(holder.held_for.is_some());
    assert!(
        busy.retry_in.is_some_and(|retry| retry <= LONG_TTL),
        "{:?}",
        busy.retry_in
    );
}

/// A server with the suite's configuration has no fatal finding.
pub async fn a_healthy_server_has_no_fatal_finding(cx: &CaseContext) {
    let a = cx.sidecar().await;
    let findings = a
        .backend
        .check()
        .await
        .expect("the server should be reachable");
    assert!(
        !findings.iter().any(|finding| finding.is_fatal),
        "{findings:?}"
    );
}
