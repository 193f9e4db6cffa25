//! Deterministic simulations in which sidecars with real slots share a faulty store. The checks
//! verify what the applications observed.
//!
//! Each world draws a [`WorldPlan`], which may include these faults:
//! * Messages are lost, delayed and duplicated, or all take nearly as long as a call may. Watches
//!   report stale values, or do not exist.
//! * Processes freeze, die, live for only seconds, and are partitioned from the store. They lose
//!   their caches, and disconnect while they are idle for days.
//! * Boot clocks run at different rates. Wall clocks are wrong by weeks, or jump by days with no
//!   server clock to correct them.
//! * Unused records and live heartbeats are deleted, and a backup is restored.
//! * One sidecar runs a newer version.
//!
//! Each [`Flaw`] removes one safeguard, and the checks must detect its absence.
//!
//! Set `PAWL_WORLDS=1000` to run more worlds, and `PAWL_SEED=7` to choose the first seed.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_lock::{
    Backend as _, Key, Owner, Ttl,
    lease::{LeaseKind, LockMode, QueueOrder, RenewMode},
    slot::{Backoff, NewWaiter, SlotConfig, WaiterId},
};
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use fleet::Fleet;
use plan::{Course, Flaw, StorePlan, WorldPlan};
use sidecar::{SimulatedSidecar, SlotMessage};
use world::{SimulatedProcess, World, between, chance, millis, reseed};

mod aftermath;
mod application;
mod clocks;
mod costs;
mod fleet;
mod history;
mod plan;
mod scenarios;
mod sidecar;
mod standbys;
mod sweep_failures;
mod sweeps;
mod world;

/// How long the applications work in the last round of a world. Earlier rounds are half as long.
const ROUND_DURATION: Duration = Duration::from_secs(40);
/// How many worlds that are aimed at a flaw may pass before one must expose it.
const MAX_WORLDS_PER_FLAW: u64 = 50;

fn random_slot_config() -> SlotConfig {
    SlotConfig {
        order: if chance(60) {
            QueueOrder::Fifo
        } else {
            QueueOrder::Any
        },
        lock_delay: millis(if chance(30) { 700 } else { 0 }),
        retain: millis(if chance(50) { 300 } else { 0 }),
        idle_limit: None,
        retry: Backoff {
            initial: millis(5),
            max: millis(300),
            factor: 2,
            is_jittered: true,
        },
        min_poll_interval: None,
        must_announce_reuse: false,
        max_poll_interval: None,
        paces_polls: false,
        poll_interval: millis(350),
        call_timeout: millis(500),
    }
}

fn new_waiter(id: u64, ttl_ms: u64, wait_until: pawl_lock::Instant) -> NewWaiter {
    NewWaiter {
        waiter: WaiterId(id),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(millis(ttl_ms)).unwrap(),
        wait_until,
        renew: RenewMode::Auto,
        max_hold: Duration::from_secs(20),
        is_attached: false,
        owner: Owner::try_new("app").unwrap(),
        may_retain: true,
        skips_if_held: false,
        kind: LeaseKind::Lock,
    }
}

/// Runs a world, and then checks the invariants.
async fn simulate(plan: WorldPlan, flaw: Flaw) -> Result<(), String> {
    let fleet = Fleet::new(plan.clone(), flaw);
    aftermath::store_mark(&fleet).await;

    if plan.course == Course::Long {
        for _ in 0..between(2, 4) {
            let will_crash = false;
            fleet.run_round(ROUND_DURATION / 2, will_crash).await?;
            fleet.rest().await?;
        }
    }

    let restore = async {
        if plan.course != Course::Restore {
            return None;
        }
        sleep(millis(5_000)).await;
        fleet.world.back_up_and_restore(millis(5_000)).await;
        Some(Instant::now())
    };
    let (finished, restored_at) =
        tokio::join!(fleet.run_round(ROUND_DURATION, plan.ends_in_crash), restore);
    finished?;

    if let Some(restored_at) = restored_at {
        // The backup lacks the latest holds and tokens, so ignore the time right after the restore.
        // Each holder must notice within the longest ttl, and its reported expiry may be one more
        // ttl away.
        let recovered_at = restored_at + plan.workload.longest_ttl() * 2;
        fleet.history.forget_before(recovered_at);
    }

    fleet.history.check()?;
    aftermath::check_keys_are_free(&fleet).await?;
    aftermath::check_mark_is_kept(&fleet).await?;
    // Without a server clock, a record may be stamped days into the future.
    if plan.store.has_server_clock && matches!(plan.course, Course::Jobs | Course::Long) {
        aftermath::check_records_are_swept(&fleet).await?;
    }
    fleet.world.take_violation().map_or(Ok(()), Err)
}

/// Runs one world on a runtime of its own, with paused time. Its plan is aimed at `target`, if any.
fn run_world(seed: u64, target: Option<Flaw>, flaw: Flaw) -> Result<(), String> {
    reseed(seed);
    let mut plan = WorldPlan::random();
    if let Some(target) = target {
        plan.aim_at(target);
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let result = runtime.block_on(simulate(plan.clone(), flaw));
    result.map_err(|violation| format!("{violation}\n{plan:?}"))
}

/// Returns the seeds that the environment selects, by default `default_count` from 1.
fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let read = |name| std::env::var(name).ok().map(|value| value.parse().unwrap());
    let first = read("PAWL_SEED").unwrap_or(1);
    first..first + read("PAWL_WORLDS").unwrap_or(default_count)
}

#[test]
fn no_fault_breaks_the_invariants() {
    let mut failed_seeds = Vec::new();
    for seed in seeds(30) {
        if let Err(violation) = run_world(seed, None, Flaw::None) {
            println!("PAWL_SEED={seed}: {violation}");
            failed_seeds.push(seed);
        }
    }
    assert!(failed_seeds.is_empty(), "failed seeds: {failed_seeds:?}");
}

/// No seed is stored, because every change to the algorithm changes what a seed does.
#[test]
fn each_missing_safeguard_is_detected() {
    for flaw in Flaw::ALL {
        let found = (1..=MAX_WORLDS_PER_FLAW)
            .find_map(|seed| Some((seed, run_world(seed, Some(flaw), flaw).err()?)));
        let Some((seed, violation)) = found else {
            panic!("no world exposes {flaw:?}: improve `WorldPlan::aim_at`");
        };
        println!("{flaw:?}, seed {seed}: {violation}");

        if let Err(violation) = run_world(seed, Some(flaw), Flaw::None) {
            panic!("the world for {flaw:?} fails without that flaw: {violation}");
        }
    }
}

/// Each flaw should be exposed by at least a fifth of the worlds that are aimed at it. Then the
/// test above fails by chance less than once in 5,000 changes.
#[test]
#[ignore = "measures how often each flaw is exposed"]
fn detection_rates() {
    for flaw in Flaw::ALL {
        let count = |target| {
            let is_exposed = |seed: &u64| run_world(*seed, target, flaw).is_err();
            (1..=30).filter(is_exposed).count()
        };
        let aimed = count(Some(flaw));
        let random = count(None);
        println!("{flaw:?}: {aimed} of 30 aimed worlds, {random} of 30 random ones");
    }
}
