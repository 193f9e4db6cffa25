//! How holds end without a release.

use std::time::Duration;

use pawl_lock::{
    Deadline,
    backend::{AcquireRequest, RenewResponse},
    lease::LockMode,
};
use tokio::time::{Instant, sleep};

use crate::conformance::{
    Bed,
    bed::{PATIENCE, SHORT, does_not_apply, ttl},
};

/// When its sidecar dies, a hold ends at its ttl and not earlier.
pub async fn a_hold_without_renewals_ends(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let short = ttl(SHORT.max(a.profile().min_ttl.as_duration()));
    let key = bed.key();
    let hold = AcquireRequest {
        ttl: short,
        ..bed.attempt(&key, &a.profile())
    };
    // Counted from before the request, because the hold started later.
    let asked = Instant::now();
    a.take(&hold).await;
    let until_dead = if bed.traits().holds_expire {
        b.refused(&bed.attempt(&key, &b.profile())).await;
        short.as_duration()
    } else {
        sleep(short.as_duration() * 2).await;
        b.refused(&bed.attempt(&key, &b.profile())).await;
        Duration::ZERO
    };
    drop(a);
    let next = bed.attempt(&key, &b.profile());
    b.take_in_the_end(
        &next,
        short.as_duration() + bed.traits().death_seen_within + PATIENCE,
    )
    .await;
    assert!(
        asked.elapsed() + Deadline::GRANULARITY >= until_dead,
        "it ended {:?} after it was asked for",
        asked.elapsed()
    );
}

/// A hold that is renewed in time outlives its ttl.
pub async fn renewal_extends_a_hold(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let long = Duration::from_secs(2).max(a.profile().min_ttl.as_duration());
    let key = bed.key();
    let hold = AcquireRequest {
        ttl: ttl(long),
        ..bed.attempt(&key, &a.profile())
    };
    let token = a.take(&hold).await.token;
    for _ in 0..5 {
        sleep(long / 4).await;
        let renewed = a.renew(&hold, token).await;
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
        b.refused(&bed.attempt(&key, &b.profile())).await;
    }
    a.release(&hold, token).await;
}

/// An expired hold cannot be renewed, whether the key is free or held by another attempt.
pub async fn a_lost_hold_is_never_renewed(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = bed.key();
        let hold = AcquireRequest {
            mode,
            ttl: ttl(SHORT.max(a.profile().min_ttl.as_duration())),
            ..bed.attempt(&key, &a.profile())
        };
        let token = a.take(&hold).await.token;
        if bed.traits().holds_expire {
            let start = Instant::now();
            while !b.inspect(&key).await.holders.is_empty() {
                assert!(start.elapsed() < PATIENCE, "it never ends");
                sleep(Duration::from_millis(20)).await;
            }
        } else {
            a.release(&hold, token).await;
        }
        assert_eq!(
            a.renew(&hold, token).await,
            RenewResponse::NotOwner,
            "{mode}"
        );
        assert!(
            b.inspect(&key).await.holders.is_empty(),
            "renewal took it again"
        );
        let other = bed.attempt(&key, &b.profile());
        let others = b.take(&other).await.token;
        assert_eq!(
            a.renew(&hold, token).await,
            RenewResponse::NotOwner,
            "{mode}"
        );
        b.release(&other, others).await;
        assert_eq!(
            a.renew(&hold, token).await,
            RenewResponse::NotOwner,
            "{mode}"
        );
        b.take(&bed.attempt(&key, &b.profile())).await;
    }
}

/// A repeated acquire extends the hold by its ttl from now.
pub async fn asking_again_extends_a_hold(bed: &Bed) {
    if !bed.traits().holds_expire {
        does_not_apply("its holds do not expire");
    }
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    let short = SHORT.max(a.profile().min_ttl.as_duration());
    let hold = AcquireRequest {
        ttl: ttl(short),
        ..bed.attempt(&key, &a.profile())
    };
    a.take(&hold).await;
    let longer = AcquireRequest {
        ttl: ttl(short * 20),
        ..hold
    };
    a.take(&longer).await;
    sleep(short * 2).await;
    b.refused(&bed.attempt(&key, &b.profile())).await;
    assert_eq!(b.inspect(&key).await.holders.len(), 1);
}

/// After a loss the key is not granted for exactly the attempt's lock delay.
pub async fn the_lock_delay_follows_a_loss(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    let short = SHORT.max(a.profile().min_ttl.as_duration());
    let hold = AcquireRequest {
        ttl: ttl(short),
        ..bed.attempt(&key, &a.profile())
    };
    let taken = Instant::now();
    a.take(&hold).await;
    drop(a);
    let delay = Duration::from_millis(1500);
    let next = AcquireRequest {
        lock_delay: delay,
        ..bed.attempt(&key, &b.profile())
    };
    let most = short + bed.traits().death_seen_within + delay + PATIENCE;
    b.take_in_the_end(&next, most).await;
    let quiet = if bed.traits().holds_expire {
        short + delay
    } else {
        delay
    };
    let slack = Duration::from_millis(150);
    assert!(
        taken.elapsed() + slack >= quiet,
        "it was given after {:?}",
        taken.elapsed()
    );
}

/// No lock delay follows a release, even after an earlier loss.
pub async fn no_lock_delay_follows_a_release(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    a.release(&hold, token).await;
    let patient = || AcquireRequest {
        lock_delay: Duration::from_mins(1),
        ..bed.attempt(&key, &b.profile())
    };
    let second = patient();
    let token = b.take(&second).await.token;
    b.release(&second, token).await;
    let third = patient();
    a.take(&third).await;
    a.abandon(&third).await;
    b.take(&patient()).await;
}
