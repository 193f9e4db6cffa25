//! The pod or host of a holder's sidecar.

use std::time::Duration;

use pawl_lock::{Key, Owner, lease::LockMode};

use crate::{
    conformance::CaseContext,
    harness::{AcquireRequestExt as _, BackendHandle, TIMEOUT, assert_extended, owner},
};

/// A name with the separators and quotes of every stored format.
const ODD_HOST: &str = "it's; a=b \"pawl\" 100% \\ \u{e4}";

/// Returns the hosts of a key's holders, in alphabetical order.
async fn hosts(observer: &BackendHandle, key: &Key) -> Vec<Option<Owner>> {
    let holders = observer.inspect(key).await.holders;
    let mut hosts: Vec<_> = holders.into_iter().map(|holder| holder.host).collect();
    hosts.sort();
    hosts
}

/// Inspections and busy responses name the host, in both modes and also after a renewal.
pub async fn a_hold_shows_its_host_beside_any_owner(cx: &CaseContext) {
    let a = cx.sidecar_on(ODD_HOST).await;
    let b = cx.sidecar_on("web-2").await;

    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let attempt = || cx.attempt(&key, &a.profile()).with_mode(mode);
        let hold = attempt().with_owner("pipeline-7");
        let token = a.expect_granted(&hold).await.token;
        assert_eq!(hosts(&b, &key).await, [Some(owner(ODD_HOST))], "{mode}");
        assert_extended(a.renew(&hold, token).await);

        let mut waiter = cx.waiter(&key, &b.profile(), Duration::ZERO);
        for sequence in 0..2 {
            waiter.queue_entry.as_mut().expect("an entry").sequence = sequence;
            let holder = b.expect_busy(&waiter).await.holder.expect("a holder");
            assert_eq!(holder.owner, owner("pipeline-7"));
            assert_eq!(holder.host, Some(owner(ODD_HOST)), "{mode}");
        }
        b.abandon_until_settled(&waiter).await;

        if mode == LockMode::Shared {
            b.acquire_when_free(&attempt(), TIMEOUT).await;
            let both = [ODD_HOST, "web-2"].map(|host| Some(owner(host)));
            assert_eq!(hosts(&a, &key).await, both);
        }
    }
}

/// A key goes back and forth between sidecars with a host and one without.
/// Each waits for it first or takes it when it is free.
pub async fn a_hold_never_shows_the_host_of_an_earlier_one(cx: &CaseContext) {
    let new = cx.sidecar_on("web-1").await;
    let old = cx.sidecar().await;
    let observer = cx.sidecar_on("web-2").await;
    let key = cx.new_key();

    let mut hold = cx.attempt(&key, &new.profile());
    let mut token = new.expect_granted(&hold).await.token;
    for is_queued in [false, true] {
        for (from, to, host) in [(&new, &old, None), (&old, &new, Some(owner("web-1")))] {
            let mut next = cx.attempt(&key, &to.profile());
            if is_queued {
                next = next.queued_with_age(Duration::ZERO);
                to.expect_busy(&next).await;
            }
            from.expect_released(&hold, token).await;
            token = to.acquire_when_free(&next, TIMEOUT).await.token;
            hold = next;

            assert_eq!(hosts(&observer, &key).await, [host]);
            assert_eq!(old.inspect(&key).await.holders.len(), 1);
        }
    }
}
