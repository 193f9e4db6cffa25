//! The order in which waiters are served.

use std::time::Duration;

use pawl_lock::{
    backend::{AcquireRequest, AcquireResponse, QueueEntry},
    lease::{LockMode, QueueOrder},
};
use tokio::time::{Instant, sleep};

use crate::{
    conformance::{CaseContext, context::require_queue},
    harness::{AcquireRequestExt as _, TIMEOUT, queue_entry},
};

/// Waiters at three sidecars get the key in the order of their arrival, no matter which of them
/// retries first once it is free.
pub async fn fifo_serves_in_the_order_of_arrival(cx: &CaseContext) {
    let sidecars = cx.sidecars::<3>().await;
    let profile = sidecars[0].profile();
    require_queue(&profile);

    let key = cx.new_key();
    let mut held = cx.attempt(&key, &profile);
    let mut token = sidecars[0].expect_granted(&held).await.token;
    let mut holder = 0;

    let mut waiters = Vec::new();
    for n in 0..6 {
        let waiter = cx.waiter(&key, &profile, Duration::ZERO);
        let busy = sidecars[n % 3].expect_busy(&waiter).await;
        assert_eq!(busy.ahead, u32::try_from(n).ok(), "entries ahead");
        waiters.push((n % 3, waiter));
        // Queue entries are ordered by a clock with a resolution of one millisecond.
        sleep(Duration::from_millis(3)).await;
    }

    while !waiters.is_empty() {
        sidecars[holder].expect_released(&held, token).await;
        // The later waiters retry first, in reverse order, and must not get the key.
        for (sidecar, late) in waiters.iter().skip(1).rev() {
            sidecars[*sidecar].expect_busy(late).await;
        }
        (holder, held) = waiters.remove(0);
        token = sidecars[holder].expect_granted(&held).await.token;
    }
}

/// A queue entry that is requested late is ordered by the time at which its caller arrived.
pub async fn fifo_backdates_queue_entries(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let profile = a.profile();
    require_queue(&profile);

    let (key, hold, token) = cx.hold_new_key(&a).await;
    let waiter_with_age = |age_ms| cx.waiter(&key, &profile, Duration::from_millis(age_ms));
    let young = waiter_with_age(1_000);
    let old = waiter_with_age(30_000);
    b.expect_busy(&young).await;
    let busy = c.expect_busy(&old).await;
    assert_eq!(busy.ahead, Some(0));

    a.expect_released(&hold, token).await;
    b.expect_busy(&young).await;
    let token = c.expect_granted(&old).await.token;
    c.expect_released(&old, token).await;
    b.expect_granted(&young).await;
}

/// A try-lock does not overtake waiters, even if the key is free.
pub async fn fifo_keeps_newcomers_behind_waiters(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let profile = a.profile();
    require_queue(&profile);

    let (key, hold, token) = cx.hold_new_key(&a).await;
    // The age orders the two waiters, which could otherwise arrive in the same millisecond.
    let waiting = cx
        .waiter(&key, &profile, Duration::from_secs(5))
        .with_owner("the waiter");
    b.expect_busy(&waiting).await;

    a.expect_released(&hold, token).await;
    let busy = a.expect_busy(&cx.attempt(&key, &profile)).await;
    if let Some(holder) = busy.holder {
        assert_eq!(
            holder.owner, waiting.owner,
            "the key was handed to someone other than the waiter"
        );
    }
    let late = cx.waiter(&key, &profile, Duration::ZERO);
    a.expect_busy(&late).await;

    let token = b.expect_granted(&waiting).await.token;
    b.expect_released(&waiting, token).await;
    a.expect_granted(&late).await;
}

/// With the order `Any`, a free key goes to the first attempt that asks for it, unless the backend
/// has already handed it to the waiter.
pub async fn an_unordered_queue_lets_newcomers_overtake(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let unordered = |entry| AcquireRequest {
        order: QueueOrder::Any,
        queue_entry: entry,
        ..cx.attempt(&key, &a.profile())
    };

    let hold = unordered(None);
    let token = a.expect_granted(&hold).await.token;
    let waiting = unordered(Some(queue_entry(Duration::ZERO)));
    b.expect_busy(&waiting).await;

    a.expect_released(&hold, token).await;
    let newcomer = unordered(None);
    if let AcquireResponse::Granted(granted) = a.acquire(&newcomer).await {
        b.expect_busy(&waiting).await;
        a.expect_released(&newcomer, granted.token).await;
        b.acquire_when_free(&waiting, TIMEOUT).await;
    } else {
        b.expect_granted(&waiting).await;
    }
}

/// The queue entry of a dead sidecar blocks the queue only until its ttl has passed.
pub async fn a_dead_waiter_does_not_block_the_queue(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let profile = a.profile();
    require_queue(&profile);

    let (key, hold, token) = cx.hold_new_key(&a).await;
    let entry_ttl = Duration::from_millis(1500);
    let dead = AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::from_secs(10),
            ttl: entry_ttl,
            sequence: 0,
            accepts_handover: true,
        }),
        ..cx.attempt(&key, &profile)
    };
    b.expect_busy(&dead).await;
    let queued_at = Instant::now();
    drop(b);

    let next = cx.waiter(&key, &profile, Duration::ZERO);
    c.expect_busy(&next).await;
    a.expect_released(&hold, token).await;
    c.acquire_when_free(
        &next,
        entry_ttl + cx.capabilities().max_expiry_delay + TIMEOUT,
    )
    .await;

    assert!(
        queued_at.elapsed()
            < entry_ttl + cx.capabilities().max_expiry_delay + Duration::from_secs(3),
        "the dead waiter blocked the queue for {:?}",
        queued_at.elapsed()
    );
}

/// Repeating an attempt as a try-lock removes its queue entry.
pub async fn a_try_lock_removes_the_queue_entry(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let profile = a.profile();
    require_queue(&profile);

    let (key, hold, token) = cx.hold_new_key(&a).await;
    let waiting = cx.waiter(&key, &profile, Duration::ZERO);
    b.expect_busy(&waiting).await;

    let last_try = AcquireRequest {
        queue_entry: None,
        ..waiting.clone()
    };
    b.expect_busy(&last_try).await;
    assert_eq!(a.inspect(&key).await.waiters, 0);

    a.expect_released(&hold, token).await;
    c.expect_granted(&cx.attempt(&key, &profile)).await;
}

/// With the order `Any`, newcomers may overtake waiters. Shared newcomers still have to wait behind
/// an exclusive waiter, because they could otherwise starve it.
pub async fn shared_newcomers_do_not_starve_an_exclusive_waiter(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let key = cx.new_key();
    let shared = || AcquireRequest {
        mode: LockMode::Shared,
        order: QueueOrder::Any,
        ..cx.attempt(&key, &a.profile())
    };
    let hold = shared();
    let token = a.expect_granted(&hold).await.token;

    let waiting = AcquireRequest {
        order: QueueOrder::Any,
        ..cx.waiter(&key, &b.profile(), Duration::from_secs(1))
    };
    b.expect_busy(&waiting).await;
    c.expect_busy(&shared()).await;

    a.expect_released(&hold, token).await;
    b.expect_granted(&waiting).await;
}

/// A shared waiter stays behind an earlier exclusive one, even while the key is held in shared
/// mode.
pub async fn shared_waiters_do_not_overtake_an_exclusive_one(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let profile = a.profile();
    require_queue(&profile);

    let key = cx.new_key();
    let shared = |entry| AcquireRequest {
        mode: LockMode::Shared,
        queue_entry: entry,
        ..cx.attempt(&key, &profile)
    };
    let hold = shared(None);
    let token = a.expect_granted(&hold).await.token;

    let exclusive = cx.waiter(&key, &profile, Duration::from_secs(1));
    b.expect_busy(&exclusive).await;
    let behind = shared(Some(queue_entry(Duration::ZERO)));
    c.expect_busy(&behind).await;
    c.expect_busy(&shared(None)).await;

    a.expect_released(&hold, token).await;
    c.expect_busy(&behind).await;
    let token = b.expect_granted(&exclusive).await.token;
    c.expect_busy(&behind).await;
    b.expect_released(&exclusive, token).await;
    c.expect_granted(&behind).await;
}

/// Shared waiters at the front of the queue hold the key together, and may claim it in any order.
/// The exclusive waiter behind them waits for all of them.
pub async fn shared_waiters_at_the_front_are_served_together(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let profile = a.profile();
    require_queue(&profile);

    let (key, hold, token) = cx.hold_new_key(&a).await;
    let waiting = |mode, age_ms| {
        cx.attempt(&key, &profile)
            .with_mode(mode)
            .queued_with_age(Duration::from_millis(age_ms))
    };
    let shared = [
        waiting(LockMode::Shared, 900),
        waiting(LockMode::Shared, 600),
    ];
    let exclusive = waiting(LockMode::Exclusive, 300);

    b.expect_busy(&shared[0]).await;
    c.expect_busy(&shared[1]).await;
    c.expect_busy(&exclusive).await;

    a.expect_released(&hold, token).await;
    let second = c.expect_granted(&shared[1]).await.token;
    c.expect_busy(&exclusive).await;
    let first = b.expect_granted(&shared[0]).await.token;

    c.expect_released(&shared[1], second).await;
    c.expect_busy(&exclusive).await;
    b.expect_released(&shared[0], first).await;
    c.expect_granted(&exclusive).await;
}
