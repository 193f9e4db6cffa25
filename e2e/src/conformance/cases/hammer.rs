//! Many concurrent sidecars, and a check of when each believed that it held a key.

use std::{cell::Cell, time::Duration};

use futures::future::join_all;
use pawl_lock::{
    Deadline, Key,
    backend::{AcquireRequest, AcquireResponse},
    lease::LockMode,
};
use rand::RngExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::conformance::{
    Bed, Sidecar,
    bed::{LONG, PATIENCE, does_not_apply, is_turn, ttl, waits},
    history::{Belief, check},
};

/// The duration of the load. It is extended on a machine that is too busy for [`GRANTS`].
const FIRE: Duration = Duration::from_millis(1500);
/// Minimum number of grants.
const GRANTS: u32 = 20;

/// Four sidecars contend for two keys.
pub async fn exclusive_holds_under_fire(bed: &Bed) {
    fire(bed, |_| LockMode::Exclusive).await;
}

/// The same, with two thirds of the attempts shared.
pub async fn shared_and_exclusive_holds_under_fire(bed: &Bed) {
    fire(bed, |n| {
        if n.is_multiple_of(3) {
            LockMode::Exclusive
        } else {
            LockMode::Shared
        }
    })
    .await;
}

async fn fire(bed: &Bed, mode: fn(u32) -> LockMode) {
    let sidecars = bed.sidecars::<4>().await;
    let keys = [bed.key(), bed.key()];
    let (start, grants) = (Instant::now(), Cell::new(0));
    let is_over = || {
        let time = start.elapsed();
        time > PATIENCE || time > FIRE && grants.get() >= GRANTS
    };
    let workers = (0..12).map(|worker| {
        let sidecar = &sidecars[worker % 4];
        fighter(bed, sidecar, &keys, mode, &grants, is_over)
    });
    let beliefs: Vec<Belief> = join_all(workers).await.concat();
    let grants = grants.get();
    assert!(grants >= GRANTS, "only {grants} grants: nothing was tried");
    check(&beliefs).expect("the history is a lock's");
    eprintln!("{grants} grants in {:?}", start.elapsed());
}

/// Acquires, holds briefly and releases (or ends, or abandons) until the end.
async fn fighter(
    bed: &Bed,
    sidecar: &Sidecar,
    keys: &[Key],
    mode: fn(u32) -> LockMode,
    grants: &Cell<u32>,
    is_over: impl Fn() -> bool,
) -> Vec<Belief> {
    let mut beliefs = Vec::new();
    while !is_over() {
        let dice: u32 = rand::rng().random_range(0..1000);
        let key = dice as usize % keys.len();
        let request = AcquireRequest {
            mode: mode(dice),
            ttl: ttl(LONG),
            ..bed.attempt(&keys[key], &sidecar.profile())
        };
        let asked = Instant::now();
        let AcquireResponse::Granted(grant) = sidecar.acquire(&request).await else {
            sleep(Duration::from_micros(u64::from(dice) * 5)).await;
            continue;
        };
        let granted = Instant::now();
        grants.set(grants.get() + 1);
        sleep(Duration::from_micros(u64::from(dice) * 3)).await;
        let ended = Instant::now();
        assert!(
            ended < asked + Deadline::validity(request.ttl),
            "the machine stood still"
        );
        beliefs.push(Belief {
            key,
            mode: request.mode,
            token: grant.token,
            asked,
            granted,
            ended,
        });
        if dice.is_multiple_of(5) {
            sidecar.abandon(&request).await;
        } else {
            sidecar.release(&request, grant.token).await;
        }
    }
    beliefs
}

/// Eight waiters of four sidecars in one queue. Each waits for its turn, polls occasionally, and is served.
pub async fn waiters_under_fire_are_all_served(bed: &Bed) {
    let sidecars = bed.hearing_sidecars::<4>().await;
    if !sidecars[0].profile().has_queue {
        does_not_apply("it has no queue");
    }
    let keys = [bed.key(), bed.key()];
    let rounds = 10;
    let workers = (0..8).map(|worker| {
        queuer(
            bed,
            &sidecars[worker % 4],
            &keys[worker / 4],
            worker / 4,
            rounds,
        )
    });
    let beliefs: Vec<Belief> = join_all(workers).await.concat();
    assert_eq!(beliefs.len(), 8 * rounds);
    check(&beliefs).expect("the history is a lock's");
}

async fn queuer(
    bed: &Bed,
    sidecar: &Sidecar,
    key: &Key,
    number: usize,
    rounds: usize,
) -> Vec<Belief> {
    let mut beliefs = Vec::new();
    for _ in 0..rounds {
        let came = Instant::now();
        let mut request = bed.attempt(key, &sidecar.profile());
        let (asked, grant) = loop {
            request.queue_entry = waits(came.elapsed());
            let asked = Instant::now();
            match sidecar.acquire(&request).await {
                AcquireResponse::Granted(grant) => break (asked, grant),
                AcquireResponse::Busy(_) => {
                    let is_it = |event: &_| is_turn(event, key);
                    drop(timeout(Duration::from_millis(250), sidecar.hears(PATIENCE, is_it)).await);
                    sidecar.forget();
                }
            }
            assert!(came.elapsed() < PATIENCE, "a waiter is never served");
        };
        let granted = Instant::now();
        sleep(Duration::from_millis(1)).await;
        beliefs.push(Belief {
            key: number,
            mode: request.mode,
            token: grant.token,
            asked,
            granted,
            ended: Instant::now(),
        });
        sidecar.release(&request, grant.token).await;
    }
    beliefs
}
