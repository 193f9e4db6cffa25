//! Many callers contend for a few keys, and the history of their holds is checked afterwards.

use std::{cell::Cell, time::Duration};

use futures::future::join_all;
use pawl_lock::{Deadline, Key, backend::AcquireResponse, lease::LockMode};
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use crate::{
    conformance::{
        CaseContext,
        context::require_queue,
        history::{HoldInterval, check_history},
    },
    harness::{AcquireRequestExt as _, BackendHandle, TIMEOUT, is_wakeup, queue_entry},
};

/// How long the load lasts. It is extended on a machine that is too busy to reach [`MIN_GRANTS`] in
/// that time.
const LOAD_DURATION: Duration = Duration::from_millis(1500);

/// The number of grants below which a run proves nothing.
const MIN_GRANTS: u32 = 20;

/// Four sidecars contend for two keys.
pub async fn exclusive_holds_under_load(cx: &CaseContext) {
    run_load(cx, |_| LockMode::Exclusive).await;
}

/// Four sidecars contend for two keys, and two thirds of their attempts are in shared mode.
pub async fn shared_and_exclusive_holds_under_load(cx: &CaseContext) {
    run_load(cx, |roll| {
        if roll.is_multiple_of(3) {
            LockMode::Exclusive
        } else {
            LockMode::Shared
        }
    })
    .await;
}

async fn run_load(cx: &CaseContext, choose_mode: fn(u32) -> LockMode) {
    let sidecars = cx.sidecars::<4>().await;
    let keys = [cx.new_key(), cx.new_key()];
    let start = Instant::now();
    let grants = Cell::new(0);
    let is_done = || {
        let elapsed = start.elapsed();
        elapsed > TIMEOUT || elapsed > LOAD_DURATION && grants.get() >= MIN_GRANTS
    };

    let workers = (0..12).map(|worker| {
        let sidecar = &sidecars[worker % 4];
        try_lock_worker(cx, sidecar, &keys, choose_mode, &grants, is_done)
    });
    let history: Vec<HoldInterval> = join_all(workers).await.concat();

    let grants = grants.get();
    assert!(
        grants >= MIN_GRANTS,
        "only {grants} grants, too few to prove anything"
    );
    check_history(&history).expect("the history should be valid");
    eprintln!("{grants} grants in {:?}", start.elapsed());
}

/// Repeatedly acquires a random key, holds it briefly, and releases or abandons it. Returns the
/// intervals in which it held a key.
async fn try_lock_worker(
    cx: &CaseContext,
    sidecar: &BackendHandle,
    keys: &[Key],
    choose_mode: fn(u32) -> LockMode,
    grants: &Cell<u32>,
    is_done: impl Fn() -> bool,
) -> Vec<HoldInterval> {
    let mut history = Vec::new();
    while !is_done() {
        // One random number selects the key, the mode, the pauses, and how the hold ends.
        let roll: u32 = rand::rng().random_range(0..1000);
        let key_index = roll as usize % keys.len();
        let request = cx
            .attempt(&keys[key_index], &sidecar.profile())
            .with_mode(choose_mode(roll));

        let requested_at = Instant::now();
        let AcquireResponse::Granted(grant) = sidecar.acquire(&request).await else {
            sleep(Duration::from_micros(u64::from(roll) * 5)).await;
            continue;
        };

        let granted_at = Instant::now();
        grants.set(grants.get() + 1);
        sleep(Duration::from_micros(u64::from(roll) * 3)).await;
        let ended_at = Instant::now();
        assert!(
            ended_at < requested_at + Deadline::validity(request.ttl),
            "the machine stalled for longer than the ttl"
        );

        history.push(HoldInterval {
            key_index,
            mode: request.mode,
            token: grant.token,
            requested_at,
            granted_at,
            ended_at,
        });

        if roll.is_multiple_of(5) {
            sidecar.abandon_until_settled(&request).await;
        } else {
            sidecar.expect_released(&request, grant.token).await;
        }
    }
    history
}

/// Eight waiters at four sidecars queue for two keys. Each waits for a wake-up, polls occasionally,
/// and is eventually granted its key.
pub async fn all_waiters_are_served_under_load(cx: &CaseContext) {
    let sidecars = cx.subscribed_sidecars::<4>().await;
    require_queue(&sidecars[0].profile());

    let keys = [cx.new_key(), cx.new_key()];
    let rounds = 10;
    let workers = (0..8).map(|worker| {
        let key_index = worker / 4;
        queueing_worker(
            cx,
            &sidecars[worker % 4],
            &keys[key_index],
            key_index,
            rounds,
        )
    });
    let history: Vec<HoldInterval> = join_all(workers).await.concat();

    assert_eq!(history.len(), 8 * rounds);
    check_history(&history).expect("the history should be valid");
}

/// Queues for the key and holds it briefly, `rounds` times. Returns the intervals in which it held
/// the key.
async fn queueing_worker(
    cx: &CaseContext,
    sidecar: &BackendHandle,
    key: &Key,
    key_index: usize,
    rounds: usize,
) -> Vec<HoldInterval> {
    let mut history = Vec::new();
    for _ in 0..rounds {
        let arrived_at = Instant::now();
        let mut request = cx.attempt(key, &sidecar.profile());
        let (requested_at, grant) = loop {
            request.queue_entry = Some(queue_entry(arrived_at.elapsed()));
            let requested_at = Instant::now();
            match sidecar.acquire(&request).await {
                AcquireResponse::Granted(grant) => break (requested_at, grant),
                AcquireResponse::Busy(_) => {
                    sidecar
                        .receives_event(Duration::from_millis(250), |event| is_wakeup(event, key))
                        .await;
                    sidecar.clear_events();
                }
            }
            assert!(arrived_at.elapsed() < TIMEOUT, "a waiter was never served");
        };

        let granted_at = Instant::now();
        sleep(Duration::from_millis(1)).await;
        history.push(HoldInterval {
            key_index,
            mode: request.mode,
            token: grant.token,
            requested_at,
            granted_at,
            ended_at: Instant::now(),
        });
        sidecar.expect_released(&request, grant.token).await;
    }
    history
}
