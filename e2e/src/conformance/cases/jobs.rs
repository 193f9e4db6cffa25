//! The marks of runs that are done, and keys that stay closed after their release.

use std::time::Duration;

use pawl_lock::{
    BackendToken, Deadline, FencingToken, Key,
    backend::{AcquireRequest, NewMark, ReleaseRequest, RenewResponse},
};
use tokio::time::{Instant, sleep};

use crate::conformance::{
    Bed, Sidecar,
    bed::{LONG, PATIENCE, SHORT, answer},
};

fn mark_of(hold: &AcquireRequest, token: BackendToken, keep: Duration) -> NewMark {
    NewMark {
        hold: hold.hold,
        token: token.lease(7).expect("a hold has more leases"),
        keep,
    }
}

/// The token of the key's mark.
async fn mark(sidecar: &Sidecar, key: &Key, new: Option<NewMark>) -> Option<FencingToken> {
    let mark = answer("mark", sidecar.backend.mark(key, new)).await?;
    assert!(mark.age < LONG, "{mark:?}");
    Some(mark.token)
}

/// Other sidecars see a mark at once and after the release. It belongs to one key, and refuses no acquire.
pub async fn a_mark_outlasts_its_hold_and_plain_locks_ignore_it(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    let new = mark_of(&hold, token, LONG);
    assert_eq!(mark(&b, &key, None).await, None);
    for _ in 0..2 {
        assert_eq!(mark(&a, &key, Some(new)).await, Some(new.token));
    }
    assert_eq!(mark(&b, &key, None).await, Some(new.token));
    a.release(&hold, token).await;
    drop(a);

    let plain = bed.attempt(&key, &b.profile());
    let granted = b.take_in_the_end(&plain, PATIENCE).await;
    b.release(&plain, granted.token).await;
    assert_eq!(
        mark(&bed.sidecar().await, &key, None).await,
        Some(new.token)
    );
    assert_eq!(mark(&b, &bed.key(), None).await, None);
}

/// A mark that arrives after the end of its hold is not written, whether the key is free or has the next holder.
pub async fn only_the_holder_writes_a_mark(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    let late = Some(mark_of(&hold, token, LONG));
    a.release(&hold, token).await;
    assert_eq!(mark(&a, &key, late).await, None);
    b.take_in_the_end(&bed.attempt(&key, &b.profile()), PATIENCE)
        .await;
    assert_eq!(mark(&a, &key, late).await, None);
    assert_eq!(mark(&b, &key, None).await, None);
}

/// A mark ends after its time, and not before.
pub async fn a_mark_ends_after_its_time(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    let asked = Instant::now();
    mark(&a, &key, Some(mark_of(&hold, token, SHORT))).await;
    a.release(&hold, token).await;
    while mark(&b, &key, None).await.is_some() {
        assert!(asked.elapsed() < SHORT + PATIENCE, "the mark does not end");
        sleep(Duration::from_millis(50)).await;
    }
    assert!(asked.elapsed() + Deadline::GRANULARITY >= SHORT);
}

/// The rest is shorter than the ttl, needs no sidecar, cannot be renewed, and no lock delay follows it. A sidecar that tries once
/// afterwards gets the key.
pub async fn a_key_stays_closed_for_the_rest_of_its_min_hold(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let rest = async |hold: &AcquireRequest, token| {
        let release = ReleaseRequest {
            key: hold.key.clone(),
            hold: hold.hold,
            mode: hold.mode,
            token,
            next: None,
            remaining_min_hold: SHORT,
        };
        assert!(
            answer("release", a.backend.release(&release))
                .await
                .was_owner
        );
    };
    let (unseen, hold, token) = bed.held_by(&a).await;
    rest(&hold, token).await;
    let (key, hold, token) = bed.held_by(&a).await;
    a.renew(&hold, token).await;
    let asked = Instant::now();
    rest(&hold, token).await;
    assert_eq!(a.renew(&hold, token).await, RenewResponse::NotOwner);
    drop(a);

    let next = |key| AcquireRequest {
        lock_delay: LONG,
        ..bed.attempt(key, &b.profile())
    };
    let granted = b.take_in_the_end(&next(&key), SHORT + PATIENCE).await;
    assert!(asked.elapsed() + Deadline::GRANULARITY >= SHORT);
    assert!(granted.token > token);
    b.take(&next(&unseen)).await;
}
