//! Deterministic simulations in which sidecars with real slots share a faulty store. The checks
//! verify what the applications observed.
//!
//! These faults are injected:
//! * Messages are lost, delayed and duplicated, and watches report stale values.
//! * Processes freeze, die and are partitioned from the store.
//! * Boot clocks run at different rates, and wall clocks jump by days with no server clock to
//!   correct them.
//! * Unused records and live heartbeats are deleted, and a backup is restored.
//! * One sidecar runs a newer version.
//!
//! Each [`Flaw`] removes one safeguard, and the checks must detect its absence.
//!
//! Set `PAWL_WORLDS=1000` to run more worlds, and `PAWL_SEED=7` to choose the first seed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_lock::{
    Backend as _, FencingToken, Key, LeaseRef, Owner, Ttl,
    backend::FenceResult,
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{Backoff, NewWaiter, SlotConfig, SlotEvent, WaiterId},
};
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use sidecar::{SimulatedSidecar, SlotMessage};
use world::{Flaw, SimulatedProcess, VersionScheme, World, between, chance, millis, reseed};

mod costs;
mod scenarios;
mod sidecar;
mod world;

/// The period in which an application relied on a lease. It is in true time, which is the
/// simulation's clock rather than the drifting clock of a process.
#[derive(Clone, Debug)]
struct LeasePeriod {
    key_index: usize,
    mode: LockMode,
    token: u64,
    requested_at: Instant,
    granted_at: Instant,
    /// The latest reported expiry.
    expires_at: Instant,
    /// When the application released the lease, if it did.
    released_at: Option<Instant>,
}

/// A token that passed the fence check of a key.
struct AcceptedToken {
    key_index: usize,
    token: u64,
    presented_at: Instant,
    accepted_at: Instant,
}

/// What the applications of one world observed.
#[derive(Default)]
struct WorldHistory {
    leases: Mutex<Vec<LeasePeriod>>,
    accepted_tokens: Mutex<Vec<AcceptedToken>>,
    next_waiter_id: AtomicU64,
}

/// A sidecar that is replaced by a new one when it is killed.
type RestartableSidecar = Arc<Mutex<Arc<SimulatedSidecar>>>;

impl LeasePeriod {
    fn end(&self) -> Instant {
        self.released_at.map_or(self.expires_at, |released_at| {
            released_at.min(self.expires_at)
        })
    }
}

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
        max_poll_interval: None,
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
    }
}

/// Simulates an application that takes one lease after another until `stop_at`.
async fn run_application(
    sidecar: RestartableSidecar,
    keys: Vec<Key>,
    history: Arc<WorldHistory>,
    is_slow: bool,
    stop_at: Instant,
) {
    while Instant::now() < stop_at {
        sleep(millis(between(0, 300))).await;

        // Build a random request.
        let key_index = usize::try_from(between(0, keys.len() as u64 - 1)).unwrap();
        let sidecar = Arc::clone(&sidecar.lock());
        let process = Arc::clone(&sidecar.process);
        let wait_ms = if chance(25) { 0 } else { between(100, 12_000) };
        let wait_until = process.now().saturating_add(millis(wait_ms));
        let id = history.next_waiter_id.fetch_add(1, Ordering::Relaxed);
        let mut waiter = new_waiter(id, if chance(70) { 1_000 } else { 2_000 }, wait_until);
        if chance(30) {
            waiter.mode = LockMode::Shared;
        }
        if chance(25) {
            waiter.renew = RenewMode::Manual;
        }

        // Wait for the grant. Some callers give up early.
        let requested_at = Instant::now();
        let mode = waiter.mode;
        let (reply, response) = oneshot::channel();
        sidecar.send(&keys[key_index], SlotMessage::Acquire(waiter, reply));
        let timeout_ms = if chance(10) {
            between(0, 300)
        } else {
            wait_ms + 8_000
        };
        let grant = match timeout(millis(timeout_ms), response).await {
            Ok(Ok(Some(grant))) => grant,
            Ok(_) => continue,
            Err(_) => {
                let cancel = SlotEvent::Cancel(WaiterId(id));
                sidecar.send(&keys[key_index], SlotMessage::Event(cancel));
                continue;
            }
        };

        let period = LeasePeriod {
            key_index,
            mode,
            token: grant.token.get(),
            requested_at,
            granted_at: Instant::now(),
            expires_at: process.to_true_time(grant.deadline.instant()),
            released_at: None,
        };
        let index = {
            let mut leases = history.leases.lock();
            leases.push(period);
            leases.len() - 1
        };

        // Use the lease for a while.
        let is_short = chance(if is_slow { 20 } else { 70 });
        let end = Instant::now() + millis(between(0, if is_short { 50 } else { 3_000 }));
        // Only one key is fenced, so that the record of the other one can be deleted.
        let is_fenced = key_index == 0 && chance(30);
        let check_fence =
            || present_token(&sidecar, &keys[key_index], key_index, grant.token, &history);
        if is_fenced {
            check_fence().await;
        }
        poll_lease(
            &sidecar,
            &keys[key_index],
            grant.lease,
            end,
            &history,
            index,
        )
        .await;
        if is_fenced {
            // The lease may be lost by now, which is the case that fencing exists for.
            check_fence().await;
        }

        // Some applications forget to release.
        if chance(90) {
            history.leases.lock()[index].released_at = Some(Instant::now());
            let release = SlotEvent::Release {
                lease: grant.lease,
                confirm: chance(30),
            };
            sidecar.send(&keys[key_index], SlotMessage::Event(release));
        }
    }
}

/// Polls a lease until `end` or until it is lost, and records each reported expiry in the history's
/// lease period at `index`.
async fn poll_lease(
    sidecar: &SimulatedSidecar,
    key: &Key,
    lease: LeaseRef,
    end: Instant,
    history: &WorldHistory,
    index: usize,
) {
    while Instant::now() < end {
        sleep(millis(between(20, 400)).min(end - Instant::now())).await;

        let (reply, response) = oneshot::channel();
        sidecar.send(key, SlotMessage::GetDeadline(lease, reply));
        match timeout(millis(500), response).await {
            Ok(Ok(Some(deadline))) => {
                let period = &mut history.leases.lock()[index];
                period.expires_at = period
                    .expires_at
                    .max(sidecar.process.to_true_time(deadline));
            }
            Ok(Ok(None)) => break,
            _ => {}
        }
    }
}

/// Presents a token to the key's fence, and records it in the history if it is accepted.
async fn present_token(
    sidecar: &SimulatedSidecar,
    key: &Key,
    key_index: usize,
    token: FencingToken,
    history: &WorldHistory,
) {
    let presented_at = Instant::now();
    let result = timeout(millis(800), sidecar.backend.fence(key, token)).await;
    if let Ok(Ok(FenceResult::Newest)) = result {
        let accepted = AcceptedToken {
            key_index,
            token: token.get(),
            presented_at,
            accepted_at: Instant::now(),
        };
        history.accepted_tokens.lock().push(accepted);
    }
}

/// Holds a private key for as long as the sidecar lives, so that its heartbeat keeps beating.
async fn hold_private_key(sidecar: Arc<SimulatedSidecar>, ttl_ms: u64) {
    let key = private_key(&sidecar.process, ttl_ms);
    loop {
        let (reply, response) = oneshot::channel();
        let wait_until = sidecar.process.now().saturating_add(millis(5_000));
        let mut waiter = new_waiter(u64::MAX, ttl_ms, wait_until);
        waiter.max_hold = Duration::from_secs(1_000);
        sidecar.send(&key, SlotMessage::Acquire(waiter, reply));
        let Ok(Some(grant)) = response.await else {
            sleep(millis(100)).await;
            continue;
        };

        loop {
            sleep(millis(500)).await;
            if sidecar.process.is_dead.load(Ordering::Relaxed) {
                return;
            }

            let (reply, response) = oneshot::channel();
            sidecar.send(&key, SlotMessage::GetDeadline(grant.lease, reply));
            if let Ok(None) = response.await {
                break;
            }
        }
    }
}

fn private_key(process: &SimulatedProcess, ttl_ms: u64) -> Key {
    Key::try_new(&format!("own/{}/{ttl_ms}", process.number)).unwrap()
}

/// Partitions, freezes and kills sidecars, skews their wall clocks, and deletes their heartbeats.
async fn inject_faults(
    world: Arc<World>,
    sidecars: Vec<RestartableSidecar>,
    keys: Vec<Key>,
    config: SlotConfig,
    holders: HolderTasks,
    stop_at: Instant,
) {
    // Replacement processes get numbers that no other process has.
    let mut process_number = 100;
    while Instant::now() < stop_at {
        sleep(millis(between(200, 3_000))).await;

        let victim = usize::try_from(between(0, sidecars.len() as u64 - 1)).unwrap();
        let sidecar = Arc::clone(&sidecars[victim].lock());
        match between(0, 10) {
            0..2 => sidecar.process.partition(millis(between(100, 6_000))),
            2..6 => sidecar.process.freeze(millis(between(50, 2_500))),
            6..8 => sidecar.process.set_wall_clock_skew(random_skew()),
            8 => world.delete_heartbeats(),
            _ => {
                sidecar.process.is_dead.store(true, Ordering::Relaxed);
                process_number += 1;
                *sidecars[victim].lock() =
                    start_sidecar(&world, process_number, &keys, &config, &holders);
            }
        }
    }
}

/// Returns a clock error of up to an hour or up to three days, in milliseconds.
fn random_skew() -> i64 {
    let hours = if chance(50) { 1 } else { 72 };
    let skew = i64::try_from(between(0, hours * 3_600_000)).unwrap();
    if chance(50) { skew } else { -skew }
}

type HolderTasks = Arc<Mutex<JoinSet<()>>>;

/// Starts a sidecar that always holds one private key for each ttl.
fn start_sidecar(
    world: &Arc<World>,
    number: usize,
    keys: &[Key],
    config: &SlotConfig,
    holders: &HolderTasks,
) -> Arc<SimulatedSidecar> {
    let process = SimulatedProcess::new(world, number);
    let private_keys = [1_000, 2_000].map(|ttl| private_key(&process, ttl));
    let sidecar = Arc::new(SimulatedSidecar::start(
        world,
        process,
        &[keys, &private_keys].concat(),
        config,
    ));

    for ttl in [1_000, 2_000] {
        holders
            .lock()
            .spawn(hold_private_key(Arc::clone(&sidecar), ttl));
    }
    sidecar
}

/// Runs a world for 40 simulated seconds, and then checks the invariants.
async fn simulate(world_seed: u64, flaw: Flaw) -> Result<(), String> {
    reseed(world_seed);
    // The seed selects the kind of world, so that consecutive seeds cover all combinations.
    let versions = [
        VersionScheme::Global,
        VersionScheme::PerRecord,
        VersionScheme::ContentHash,
    ][usize::try_from(world_seed / 3 % 3).unwrap()];
    // Every third world targets the moment when a hold ends: it has slow messages, a single key,
    // long holds and many waiters.
    let is_slow = world_seed % 3 == 2;
    let world = World::new(versions, flaw, is_slow);
    let names = if is_slow { &["a"][..] } else { &["a", "b"] };
    let keys: Vec<_> = names.iter().map(|key| Key::try_new(key).unwrap()).collect();

    let config = random_slot_config();
    let history = Arc::new(WorldHistory::default());
    let holders = HolderTasks::default();
    let start_restartable = |number| {
        Arc::new(Mutex::new(start_sidecar(
            &world, number, &keys, &config, &holders,
        )))
    };
    let sidecars: Vec<_> = (0..3).map(start_restartable).collect();
    let stop_at = Instant::now() + Duration::from_secs(40);

    // Run three applications per sidecar while faults are injected.
    world.is_faulty.store(true, Ordering::Relaxed);
    let mut tasks = JoinSet::new();
    for sidecar in &sidecars {
        for _ in 0..3 {
            let sidecar = Arc::clone(sidecar);
            let keys = keys.clone();
            tasks.spawn(run_application(
                sidecar,
                keys,
                Arc::clone(&history),
                is_slow,
                stop_at,
            ));
        }
    }
    tasks.spawn(inject_faults(
        Arc::clone(&world),
        sidecars.clone(),
        keys.clone(),
        config.clone(),
        Arc::clone(&holders),
        stop_at,
    ));

    let is_restored = world_seed % 5 == 4;
    if is_restored {
        sleep(Duration::from_secs(5)).await;
        world.back_up_and_restore(Duration::from_secs(5)).await;
    }
    let restored_at = Instant::now();

    // Wait for the applications to finish, and stop the faults.
    while tasks.join_next().await.is_some() {}
    world.is_faulty.store(false, Ordering::Relaxed);
    for sidecar in &sidecars {
        sidecar.lock().process.set_wall_clock_skew(0);
    }

    if world.has_lost_field.load(Ordering::Relaxed) {
        return Err("the field of a newer version was lost".to_owned());
    }

    let mut leases = history.leases.lock().clone();
    if is_restored {
        // The backup lacks the latest holds and tokens, so ignore the time right after the restore.
        // Each holder must notice within the longest ttl, and its reported expiry may be one more
        // ttl away.
        let recovered_at = restored_at + millis(4_000);
        leases.retain(|lease| lease.end() > recovered_at);
        history
            .accepted_tokens
            .lock()
            .retain(|accepted| accepted.accepted_at > recovered_at);
    }

    check_exclusion_and_token_order(&leases)?;
    check_fences(&history.accepted_tokens.lock())?;
    check_keys_are_free(&world, &keys, &config, &leases).await
}

/// Checks that no conflicting leases overlap (invariant: Mutual exclusion), and that later grants
/// have larger tokens (invariant: Increasing tokens).
fn check_exclusion_and_token_order(leases: &[LeasePeriod]) -> Result<(), String> {
    for (index, one) in leases.iter().enumerate() {
        for other in leases[..index]
            .iter()
            .filter(|other| other.key_index == one.key_index)
        {
            let violation = |what: &str| Err(format!("{what}:\n  {other:?}\n  {one:?}"));

            if one.token == other.token {
                return violation("a token was granted twice");
            }

            let has_decreased = |a: &LeasePeriod, b: &LeasePeriod| {
                a.granted_at < b.requested_at && a.token > b.token
            };
            if has_decreased(one, other) || has_decreased(other, one) {
                return violation("a token decreased");
            }

            let overlap = one.granted_at < other.end() && other.granted_at < one.end();
            if overlap && !one.mode.is_compatible(other.mode) {
                return violation("two conflicting leases overlap");
            }
        }
    }
    Ok(())
}

/// Checks that no fence accepted a token that was presented after a higher one had been accepted.
fn check_fences(accepted: &[AcceptedToken]) -> Result<(), String> {
    for one in accepted {
        let supersedes = |other: &&AcceptedToken| {
            other.key_index == one.key_index
                && other.token > one.token
                && other.accepted_at < one.presented_at
        };
        if let Some(newer) = accepted.iter().find(supersedes) {
            return Err(format!(
                "a fence accepted {} after {}",
                one.token, newer.token
            ));
        }
    }
    Ok(())
}

/// Checks that a new sidecar can acquire every key, once all applications have stopped and their
/// unreleased leases have expired.
async fn check_keys_are_free(
    world: &Arc<World>,
    keys: &[Key],
    config: &SlotConfig,
    leases: &[LeasePeriod],
) -> Result<(), String> {
    sleep(Duration::from_secs(22)).await;
    let newcomer = SimulatedSidecar::start(world, SimulatedProcess::new(world, 99), keys, config);

    for (index, key) in keys.iter().enumerate() {
        let (reply, response) = oneshot::channel();
        let wait_until = newcomer
            .process
            .now()
            .saturating_add(Duration::from_secs(10));
        let waiter = new_waiter(u64::MAX, 1_000, wait_until);
        newcomer.send(key, SlotMessage::Acquire(waiter, reply));
        let record = || world.describe_record(key);
        let Ok(Ok(Some(grant))) = timeout(Duration::from_secs(12), response).await else {
            return Err(format!("a free key is not granted: {}", record()));
        };

        let key_leases = leases.iter().filter(|lease| lease.key_index == index);
        let highest = key_leases.map(|lease| lease.token).max();
        if highest >= Some(grant.token.get()) {
            return Err(format!(
                "the last token {} is not above {highest:?}",
                grant.token
            ));
        }

        // A new sidecar must observe a dead sidecar's queue entry for its whole lifetime before it
        // treats the entry as expired.
        sleep(Duration::from_secs(21)).await;
        let inspected = newcomer.backend.inspect(key).await;
        if inspected.map_err(|error| error.to_string())?.waiters > 0 {
            return Err(format!("a queue entry was left behind: {}", record()));
        }
    }
    Ok(())
}

/// Runs one world on a runtime of its own, with paused time.
fn run_world(seed: u64, flaw: Flaw) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();

    let limit = Duration::from_secs(600);
    let result = runtime.block_on(async { timeout(limit, simulate(seed, flaw)).await });
    result.unwrap_or_else(|_| Err("the world did not finish".to_owned()))
}

fn read_env_number(name: &str, default: u64) -> u64 {
    let value = std::env::var(name).ok();
    value.map_or(default, |value| value.parse().unwrap())
}

#[test]
fn no_fault_breaks_the_invariants() {
    let first = read_env_number("PAWL_SEED", 1);
    for seed in first..first + read_env_number("PAWL_WORLDS", 15) {
        if let Err(violation) = run_world(seed, Flaw::None) {
            panic!("PAWL_SEED={seed}: {violation}");
        }
    }
}

/// Runs each flaw in a world that is known to expose it.
#[test]
fn each_missing_safeguard_is_detected() {
    let mut undetected = Flaw::ALL.to_vec();
    undetected.retain(|(flaw, seed)| run_world(*seed, *flaw).is_ok());
    assert!(
        undetected.is_empty(),
        "{undetected:?}: find new seeds with the test `search_for_seeds`"
    );
}

#[test]
#[ignore = "searches for new seeds: PAWL_WORLDS=1000 PAWL_FLAW=ForgetsFloor"]
fn search_for_seeds() {
    let filter = std::env::var("PAWL_FLAW").unwrap_or_default();
    let flaws = Flaw::ALL.into_iter().map(|(flaw, _)| flaw);
    for flaw in flaws.filter(|flaw| format!("{flaw:?}").contains(&filter)) {
        let first = read_env_number("PAWL_SEED", 1);
        let mut seeds = first..first + read_env_number("PAWL_WORLDS", 100);
        let found = seeds.find_map(|seed| Some((seed, run_world(seed, flaw).err()?)));
        println!("{flaw:?}: {found:?}");
        assert!(found.is_some(), "no world exposes {flaw:?}");
    }
}
