//! The order of service.

use std::time::Duration;

use pawl_lock::{
    Owner,
    backend::{AcquireRequest, AcquireResponse, QueueEntry},
    lease::{LockMode, QueueOrder},
};
use tokio::time::{Instant, sleep};

use crate::conformance::{
    Bed,
    bed::{PATIENCE, needs_queue, waits},
};

/// Waiters of three sidecars get the key in the order of their arrival, whichever asks first when it is free.
pub async fn fifo_serves_in_the_order_of_arrival(bed: &Bed) {
    let sidecars = bed.sidecars::<3>().await;
    let profile = sidecars[0].profile();
    needs_queue(&profile);
    let key = bed.key();
    let mut held = bed.attempt(&key, &profile);
    let mut token = sidecars[0].take(&held).await.token;
    let mut holder = 0;
    let mut waiters = Vec::new();
    for n in 0..6 {
        let waiter = bed.waiter(&key, &profile, Duration::ZERO);
        let busy = sidecars[n % 3].refused(&waiter).await;
        if let Some(ahead) = busy.ahead {
            assert_eq!(ahead as usize, n, "places ahead");
        }
        waiters.push((n % 3, waiter));
        // Places are ordered by a clock with a resolution of milliseconds.
        sleep(Duration::from_millis(3)).await;
    }
    while !waiters.is_empty() {
        sidecars[holder].release(&held, token).await;
        for (sidecar, late) in waiters.iter().skip(1).rev() {
            sidecars[*sidecar].refused(late).await;
        }
        (holder, held) = waiters.remove(0);
        token = sidecars[holder].take(&held).await.token;
    }
}

/// A late request for a place gets the position of its caller's arrival.
pub async fn fifo_dates_places_back(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    let profile = a.profile();
    needs_queue(&profile);
    let (key, hold, token) = bed.held_by(&a).await;
    let since = |age| bed.waiter(&key, &profile, Duration::from_millis(age));
    let (young, old) = (since(1_000), since(30_000));
    b.refused(&young).await;
    let busy = c.refused(&old).await;
    assert_eq!(busy.ahead, Some(0));
    a.release(&hold, token).await;
    b.refused(&young).await;
    let token = c.take(&old).await.token;
    c.release(&old, token).await;
    b.take(&young).await;
}

/// A try does not overtake waiters, even if the key is free.
pub async fn fifo_keeps_newcomers_behind_waiters(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let profile = a.profile();
    needs_queue(&profile);
    let (key, hold, token) = bed.held_by(&a).await;
    let waiting = AcquireRequest {
        owner: Owner::try_new("the waiter").expect("a name"),
        ..bed.waiter(&key, &profile, Duration::ZERO)
    };
    b.refused(&waiting).await;
    a.release(&hold, token).await;
    let busy = a.refused(&bed.attempt(&key, &profile)).await;
    if let Some(holder) = busy.holder {
        assert_eq!(holder.owner, waiting.owner, "it is free for the waiter");
    }
    let late = bed.waiter(&key, &profile, Duration::ZERO);
    a.refused(&late).await;
    let token = b.take(&waiting).await.token;
    b.release(&waiting, token).await;
    a.take(&late).await;
}

/// With `Any`, a free key is granted to the first attempt, unless the backend had granted it to the waiter.
pub async fn any_lets_newcomers_in(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    let any = |place| AcquireRequest {
        order: QueueOrder::Any,
        queue_entry: place,
        ..bed.attempt(&key, &a.profile())
    };
    let hold = any(None);
    let token = a.take(&hold).await.token;
    let waiting = any(waits(Duration::ZERO));
    b.refused(&waiting).await;
    a.release(&hold, token).await;
    let newcomer = any(None);
    if let AcquireResponse::Granted(granted) = a.acquire(&newcomer).await {
        b.refused(&waiting).await;
        a.release(&newcomer, granted.token).await;
        b.take_in_the_end(&waiting, PATIENCE).await;
    } else {
        b.take(&waiting).await;
    }
}

/// The place of a dead sidecar blocks the queue only until its `keep` has passed.
pub async fn a_dead_place_does_not_block(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    let profile = a.profile();
    needs_queue(&profile);
    let (key, hold, token) = bed.held_by(&a).await;
    let keep = Duration::from_millis(1500);
    let dead = AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::from_secs(10),
            ttl: keep,
            sequence: 0,
        }),
        ..bed.attempt(&key, &profile)
    };
    b.refused(&dead).await;
    let placed = Instant::now();
    drop(b);
    let next = bed.waiter(&key, &profile, Duration::ZERO);
    c.refused(&next).await;
    a.release(&hold, token).await;
    c.take_in_the_end(&next, keep + bed.traits().death_seen_within + PATIENCE)
        .await;
    assert!(
        placed.elapsed() < keep + bed.traits().death_seen_within + Duration::from_secs(3),
        "a dead place blocked for {:?}",
        placed.elapsed()
    );
}

/// An attempt without a place gives up its earlier place.
pub async fn a_try_gives_up_the_place(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    let profile = a.profile();
    needs_queue(&profile);
    let (key, hold, token) = bed.held_by(&a).await;
    let waiting = bed.waiter(&key, &profile, Duration::ZERO);
    b.refused(&waiting).await;
    let last_try = AcquireRequest {
        queue_entry: None,
        ..waiting.clone()
    };
    b.refused(&last_try).await;
    assert_eq!(a.inspect(&key).await.waiters, 0);
    a.release(&hold, token).await;
    c.take(&bed.attempt(&key, &profile)).await;
}

/// Without an order newcomers may pass waiters. New shared holders would pass an exclusive one for ever, so they wait.
pub async fn shared_newcomers_do_not_starve_an_exclusive_waiter(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    let key = bed.key();
    let shared = || AcquireRequest {
        mode: LockMode::Shared,
        order: QueueOrder::Any,
        ..bed.attempt(&key, &a.profile())
    };
    let hold = shared();
    let token = a.take(&hold).await.token;
    let waiting = AcquireRequest {
        order: QueueOrder::Any,
        ..bed.waiter(&key, &b.profile(), Duration::from_secs(1))
    };
    b.refused(&waiting).await;
    c.refused(&shared()).await;
    a.release(&hold, token).await;
    b.take(&waiting).await;
}

/// A shared waiter stays behind an earlier exclusive one, even while the key is held in shared mode.
pub async fn shared_waiters_do_not_pass_an_exclusive_one(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    let profile = a.profile();
    needs_queue(&profile);
    let key = bed.key();
    let shared = |place| AcquireRequest {
        mode: LockMode::Shared,
        queue_entry: place,
        ..bed.attempt(&key, &profile)
    };
    let hold = shared(None);
    let token = a.take(&hold).await.token;
    let exclusive = bed.waiter(&key, &profile, Duration::from_secs(1));
    b.refused(&exclusive).await;
    let behind = shared(waits(Duration::ZERO));
    c.refused(&behind).await;
    c.refused(&shared(None)).await;
    a.release(&hold, token).await;
    c.refused(&behind).await;
    let token = b.take(&exclusive).await.token;
    c.refused(&behind).await;
    b.release(&exclusive, token).await;
    c.take(&behind).await;
}

/// Shared waiters at the front hold the key together, in any order. The exclusive one behind them waits for all.
pub async fn shared_heads_are_served_together(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    let profile = a.profile();
    needs_queue(&profile);
    let (key, hold, token) = bed.held_by(&a).await;
    let waiting = |mode, age| AcquireRequest {
        mode,
        queue_entry: waits(Duration::from_millis(age)),
        ..bed.attempt(&key, &profile)
    };
    let heads = [
        waiting(LockMode::Shared, 900),
        waiting(LockMode::Shared, 600),
    ];
    let exclusive = waiting(LockMode::Exclusive, 300);
    b.refused(&heads[0]).await;
    c.refused(&heads[1]).await;
    c.refused(&exclusive).await;
    a.release(&hold, token).await;
    let second = c.take(&heads[1]).await.token;
    c.refused(&exclusive).await;
    let first = b.take(&heads[0]).await.token;
    c.release(&heads[1], second).await;
    c.refused(&exclusive).await;
    b.release(&heads[0], first).await;
    c.take(&exclusive).await;
}
