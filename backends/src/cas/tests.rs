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

use sidecar::{Message, Sidecar};
use world::{Flaw, Process, Versions, World, between, chance, millis, seed};

mod costs;
mod sidecar;
mod stories;
mod world;

/// The period in which an application relied on a lease, in true time.
#[derive(Clone, Debug)]
struct Belief {
    key: usize,
    mode: LockMode,
    token: u64,
    asked: Instant,
    granted: Instant,
    /// The latest reported expiry.
    until: Instant,
    /// When the application released the lease, if it did.
    ended: Option<Instant>,
}

/// A token that passed the fence check of a key.
struct AcceptedToken {
    key: usize,
    token: u64,
    presented_at: Instant,
    accepted_at: Instant,
}

/// What the applications of one world observed.
#[derive(Default)]
struct Log {
    beliefs: Mutex<Vec<Belief>>,
    accepted: Mutex<Vec<AcceptedToken>>,
    waiters: AtomicU64,
}

/// A sidecar that is replaced by a new one when it is killed.
type Shared = Arc<Mutex<Arc<Sidecar>>>;

impl Belief {
    fn end(&self) -> Instant {
        self.ended.map_or(self.until, |ended| ended.min(self.until))
    }
}

fn terms() -> SlotConfig {
    SlotConfig {
        order: if chance(60) {
            QueueOrder::Fifo
        } else {
            QueueOrder::Any
        },
        lock_delay: millis(if chance(30) { 700 } else { 0 }),
        retain: millis(if chance(50) { 300 } else { 0 }),
        idle: None,
        retry: Backoff {
            initial: millis(5),
            max: millis(300),
            factor: 2,
            is_jittered: true,
        },
        poll_interval: millis(350),
        call_timeout: millis(500),
    }
}

fn acquire(waiter: u64, ttl: u64, wait_until: pawl_lock::Instant) -> NewWaiter {
    NewWaiter {
        waiter: WaiterId(waiter),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(millis(ttl)).unwrap(),
        wait_until,
        renew: RenewMode::Auto,
        max_hold: Duration::from_secs(20),
        is_attached: false,
        owner: Owner::try_new("app").unwrap(),
        may_retain: true,
    }
}

/// Simulates an application that takes one lease after another until `stop`.
async fn apply(sidecar: Shared, keys: Vec<Key>, log: Arc<Log>, is_slow: bool, stop: Instant) {
    while Instant::now() < stop {
        sleep(millis(between(0, 300))).await;

        // Build a random request.
        let key = usize::try_from(between(0, keys.len() as u64 - 1)).unwrap();
        let sidecar = Arc::clone(&sidecar.lock());
        let process = Arc::clone(&sidecar.process);
        let wait_ms = if chance(25) { 0 } else { between(100, 12_000) };
        let wait_until = process.now().saturating_add(millis(wait_ms));
        let id = log.waiters.fetch_add(1, Ordering::Relaxed);
        let mut waiter = acquire(id, if chance(70) { 1_000 } else { 2_000 }, wait_until);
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
        sidecar.tell(&keys[key], Message::Acquire(waiter, reply));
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
                sidecar.tell(&keys[key], Message::Event(cancel));
                continue;
            }
        };

        let period = Belief {
            key,
            mode,
            token: grant.token.get(),
            asked: requested_at,
            granted: Instant::now(),
            until: process.truth(grant.deadline.instant()),
            ended: None,
        };
        let index = {
            let mut leases = log.beliefs.lock();
            leases.push(period);
            leases.len() - 1
        };

        // Use the lease for a while.
        let is_short = chance(if is_slow { 20 } else { 70 });
        let end = Instant::now() + millis(between(0, if is_short { 50 } else { 3_000 }));
        // Only one key is fenced, so that the record of the other one can be deleted.
        let is_fenced = key == 0 && chance(30);
        let check_fence = || present(&sidecar, &keys[key], key, grant.token, &log);
        if is_fenced {
            check_fence().await;
        }
        poll_lease(&sidecar, &keys[key], grant.lease, end, &log, index).await;
        if is_fenced {
            // The lease may be lost by now, which is the case that fencing exists for.
            check_fence().await;
        }

        // Some applications forget to release.
        if chance(90) {
            log.beliefs.lock()[index].ended = Some(Instant::now());
            let release = SlotEvent::Release {
                lease: grant.lease,
                confirm: chance(30),
            };
            sidecar.tell(&keys[key], Message::Event(release));
        }
    }
}

/// Polls a lease until `end` or until it is lost, and records each reported expiry in the history's
/// lease period at `index`.
async fn poll_lease(
    sidecar: &Sidecar,
    key: &Key,
    lease: LeaseRef,
    end: Instant,
    history: &Log,
    index: usize,
) {
    while Instant::now() < end {
        sleep(millis(between(20, 400)).min(end - Instant::now())).await;

        let (reply, response) = oneshot::channel();
        sidecar.tell(key, Message::Look(lease, reply));
        match timeout(millis(500), response).await {
            Ok(Ok(Some(deadline))) => {
                let period = &mut history.beliefs.lock()[index];
                period.until = period.until.max(sidecar.process.truth(deadline));
            }
            Ok(Ok(None)) => break,
            _ => {}
        }
    }
}

/// Presents a token to the key's fence, and records it in the history if it is accepted.
async fn present(
    sidecar: &Sidecar,
    key: &Key,
    key_index: usize,
    token: FencingToken,
    history: &Log,
) {
    let presented_at = Instant::now();
    let result = timeout(millis(800), sidecar.backend.fence(key, token)).await;
    if let Ok(Ok(FenceResult::Newest)) = result {
        let accepted = AcceptedToken {
            key: key_index,
            token: token.get(),
            presented_at,
            accepted_at: Instant::now(),
        };
        history.accepted.lock().push(accepted);
    }
}

/// Holds a private key for as long as the sidecar lives, so that its heartbeat keeps beating.
async fn hold(sidecar: Arc<Sidecar>, ttl: u64) {
    let key = own_key(&sidecar.process, ttl);
    loop {
        let (answer, answered) = oneshot::channel();
        let wait_until = sidecar.process.now().saturating_add(millis(5_000));
        let mut acquire = acquire(u64::MAX, ttl, wait_until);
        acquire.max_hold = Duration::from_secs(1_000);
        sidecar.tell(&key, Message::Acquire(acquire, answer));
        let Ok(Some(grant)) = answered.await else {
            sleep(millis(100)).await;
            continue;
        };

        loop {
            sleep(millis(500)).await;
            if sidecar.process.is_dead.load(Ordering::Relaxed) {
                return;
            }

            let (answer, answered) = oneshot::channel();
            sidecar.tell(&key, Message::Look(grant.lease, answer));
            if let Ok(None) = answered.await {
                break;
            }
        }
    }
}

fn own_key(process: &Process, ttl: u64) -> Key {
    Key::try_new(&format!("own/{}/{ttl}", process.number)).unwrap()
}

/// Partitions, freezes and kills sidecars, skews their wall clocks, and deletes their heartbeats.
async fn disturb(
    world: Arc<World>,
    sidecars: Vec<Shared>,
    keys: Vec<Key>,
    terms: SlotConfig,
    holders: Holders,
    stop: Instant,
) {
    let mut number = 100;
    while Instant::now() < stop {
        sleep(millis(between(200, 3_000))).await;

        let victim = usize::try_from(between(0, sidecars.len() as u64 - 1)).unwrap();
        let sidecar = Arc::clone(&sidecars[victim].lock());
        match between(0, 10) {
            0..2 => sidecar.process.cut_off(millis(between(100, 6_000))),
            2..6 => sidecar.process.freeze(millis(between(50, 2_500))),
            6..8 => sidecar.process.set_wall_clock(random_skew()),
            8 => world.delete_heartbeats(),
            _ => {
                sidecar.process.is_dead.store(true, Ordering::Relaxed);
                number += 1;
                *sidecars[victim].lock() = start(&world, number, &keys, &terms, &holders);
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

type Holders = Arc<Mutex<JoinSet<()>>>;

/// Starts a sidecar that always holds one private key for each ttl.
fn start(
    world: &Arc<World>,
    number: usize,
    keys: &[Key],
    terms: &SlotConfig,
    holders: &Holders,
) -> Arc<Sidecar> {
    let process = Process::new(world, number);
    let own = [1_000, 2_000].map(|ttl| own_key(&process, ttl));
    let sidecar = Arc::new(Sidecar::start(
        world,
        process,
        &[keys, &own].concat(),
        terms,
    ));

    for ttl in [1_000, 2_000] {
        holders.lock().spawn(hold(Arc::clone(&sidecar), ttl));
    }
    sidecar
}

/// Runs a world for 40 simulated seconds, and then checks the invariants.
async fn run(world_seed: u64, flaw: Flaw) -> Result<(), String> {
    seed(world_seed);
    let versions = [Versions::Global, Versions::Own, Versions::Content]
        [usize::try_from(world_seed / 3 % 3).unwrap()];
    // Every third world targets the moment when a hold ends: it has slow messages, a single key,
    // long holds and many waiters.
    let is_slow = world_seed % 3 == 2;
    let world = World::new(versions, flaw, is_slow);
    let names = if is_slow { &["a"][..] } else { &["a", "b"] };
    let keys: Vec<_> = names.iter().map(|key| Key::try_new(key).unwrap()).collect();

    let terms = terms();
    let log = Arc::new(Log::default());
    let holders = Holders::default();
    let begin = |number| Arc::new(Mutex::new(start(&world, number, &keys, &terms, &holders)));
    let sidecars: Vec<_> = (0..3).map(begin).collect();
    let stop = Instant::now() + Duration::from_secs(40);

    // Run three applications per sidecar while faults are injected.
    world.is_faulty.store(true, Ordering::Relaxed);
    let mut tasks = JoinSet::new();
    for sidecar in &sidecars {
        for _ in 0..3 {
            let (sidecar, keys) = (Arc::clone(sidecar), keys.clone());
            tasks.spawn(apply(sidecar, keys, Arc::clone(&log), is_slow, stop));
        }
    }
    tasks.spawn(disturb(
        Arc::clone(&world),
        sidecars.clone(),
        keys.clone(),
        terms.clone(),
        Arc::clone(&holders),
        stop,
    ));

    let is_restored = world_seed % 5 == 4;
    if is_restored {
        sleep(Duration::from_secs(5)).await;
        world.restore(Duration::from_secs(5)).await;
    }
    let restored = Instant::now();

    // Wait for the applications to finish, and stop the faults.
    while tasks.join_next().await.is_some() {}
    world.is_faulty.store(false, Ordering::Relaxed);
    for sidecar in &sidecars {
        sidecar.lock().process.set_wall_clock(0);
    }

    if world.has_lost_field.load(Ordering::Relaxed) {
        return Err("the field of a newer version was lost".to_owned());
    }

    let mut beliefs = log.beliefs.lock().clone();
    if is_restored {
        // The backup lacks the latest holds and tokens, so ignore the time right after the restore.
        // Each holder must notice within the longest ttl, and its reported expiry may be one more
        // ttl away.
        let healed = restored + millis(4_000);
        beliefs.retain(|belief| belief.end() > healed);
        log.accepted
            .lock()
            .retain(|accepted| accepted.accepted_at > healed);
    }

    one_believer_and_rising_tokens(&beliefs)?;
    guards_are_strict(&log.accepted.lock())?;
    every_key_is_free(&world, &keys, &terms, &beliefs).await
}

/// Checks that no conflicting leases overlap (invariant: Mutual exclusion), and that later grants
/// have larger tokens (invariant: Increasing tokens).
fn one_believer_and_rising_tokens(beliefs: &[Belief]) -> Result<(), String> {
    for (index, one) in beliefs.iter().enumerate() {
        for other in beliefs[..index].iter().filter(|other| other.key == one.key) {
            let fault = |what: &str| Err(format!("{what}:\n  {other:?}\n  {one:?}"));

            if one.token == other.token {
                return fault("a token was granted twice");
            }

            let has_fallen = |a: &Belief, b: &Belief| a.granted < b.asked && a.token > b.token;
            if has_fallen(one, other) || has_fallen(other, one) {
                return fault("a token decreased");
            }

            let overlap = one.granted < other.end() && other.granted < one.end();
            if overlap && !one.mode.is_compatible(other.mode) {
                return fault("two conflicting leases overlap");
            }
        }
    }
    Ok(())
}

/// Checks that no fence accepted a token that was presented after a higher one had been accepted.
fn guards_are_strict(accepted: &[AcceptedToken]) -> Result<(), String> {
    for one in accepted {
        let supersedes = |other: &&AcceptedToken| {
            other.key == one.key && other.token > one.token && other.accepted_at < one.presented_at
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
async fn every_key_is_free(
    world: &Arc<World>,
    keys: &[Key],
    terms: &SlotConfig,
    beliefs: &[Belief],
) -> Result<(), String> {
    sleep(Duration::from_secs(22)).await;
    let last = Sidecar::start(world, Process::new(world, 99), keys, terms);

    for (index, key) in keys.iter().enumerate() {
        let (answer, answered) = oneshot::channel();
        let wait_until = last.process.now().saturating_add(Duration::from_secs(10));
        let acquire = acquire(u64::MAX, 1_000, wait_until);
        last.tell(key, Message::Acquire(acquire, answer));
        let record = || world.show(key);
        let Ok(Ok(Some(grant))) = timeout(Duration::from_secs(12), answered).await else {
            return Err(format!("a free key is not granted: {}", record()));
        };

        let of_key = beliefs.iter().filter(|belief| belief.key == index);
        let highest = of_key.map(|belief| belief.token).max();
        if highest >= Some(grant.token.get()) {
            return Err(format!(
                "the last token {} is not above {highest:?}",
                grant.token
            ));
        }

        // A new sidecar must observe a dead sidecar's queue entry for its whole lifetime before it
        // treats the entry as expired.
        sleep(Duration::from_secs(21)).await;
        let inspected = last.backend.inspect(key).await;
        if inspected.map_err(|error| error.to_string())?.waiters > 0 {
            return Err(format!("a queue entry was left behind: {}", record()));
        }
    }
    Ok(())
}

/// Runs one world on a runtime of its own, with paused time.
fn play(number: u64, flaw: Flaw) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();

    let limit = Duration::from_secs(600);
    let ended = runtime.block_on(async { timeout(limit, run(number, flaw)).await });
    ended.unwrap_or_else(|_| Err("the world did not finish".to_owned()))
}

fn number(name: &str, default: u64) -> u64 {
    let value = std::env::var(name).ok();
    value.map_or(default, |value| value.parse().unwrap())
}

#[test]
fn no_fault_makes_two_believers() {
    let first = number("PAWL_SEED", 1);
    for world in first..first + number("PAWL_WORLDS", 15) {
        if let Err(fault) = play(world, Flaw::None) {
            panic!("PAWL_SEED={world}: {fault}");
        }
    }
}

/// Runs each flaw in a world that is known to expose it.
#[test]
fn each_missing_safeguard_is_found() {
    let mut hidden = Flaw::ALL.to_vec();
    hidden.retain(|(flaw, world)| play(*world, *flaw).is_ok());
    assert!(
        hidden.is_empty(),
        "{hidden:?}: find new seeds with the test `search_for_seeds`"
    );
}

#[test]
#[ignore = "searches for new seeds: PAWL_WORLDS=1000 PAWL_FLAW=ForgetsFloor"]
fn search() {
    let wanted = std::env::var("PAWL_FLAW").unwrap_or_default();
    let flaws = Flaw::ALL.into_iter().map(|(flaw, _)| flaw);
    for flaw in flaws.filter(|flaw| format!("{flaw:?}").contains(&wanted)) {
        let first = number("PAWL_SEED", 1);
        let mut worlds = first..first + number("PAWL_WORLDS", 100);
        let found = worlds.find_map(|world| Some((world, play(world, flaw).err()?)));
        println!("{flaw:?}: {found:?}");
        assert!(found.is_some(), "no world exposes {flaw:?}");
    }
}
