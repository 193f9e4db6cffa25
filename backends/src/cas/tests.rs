//! Simulated worlds: sidecars with real slots share a faulty store, and the checks are about what applications believed.
//!
//! Messages are lost, late and repeated; processes freeze, die and are cut off; boot clocks run at
//! different rates, and wall clocks jump by days, with no server clock to correct them; watches
//! report old states; unused records and live heartbeats are deleted; a backup is restored; one
//! sidecar has a newer version. Each [`Flaw`] removes one safeguard, and the checks must find that.
//!
//! `PAWL_WORLDS=1000` runs more worlds, and `PAWL_SEED=7` begins with this one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_lock::{
    Backend as _, FencingToken, Key, Owner, Ttl,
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

/// When an application relied on a lease, in true time.
#[derive(Clone, Debug)]
struct Belief {
    key: usize,
    mode: LockMode,
    token: u64,
    asked: Instant,
    granted: Instant,
    /// The latest expiry that it received.
    until: Instant,
    /// When it stopped relying on it.
    ended: Option<Instant>,
}

/// A token that a guard accepted: the key, the token, and when it was presented and accepted.
type Accepted = (usize, u64, Instant, Instant);

#[derive(Default)]
struct Log {
    beliefs: Mutex<Vec<Belief>>,
    accepted: Mutex<Vec<Accepted>>,
    waiters: AtomicU64,
}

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

/// An application that takes leases, one after another.
async fn apply(sidecar: Shared, keys: Vec<Key>, log: Arc<Log>, is_slow: bool, stop: Instant) {
    while Instant::now() < stop {
        sleep(millis(between(0, 300))).await;
        let key = usize::try_from(between(0, keys.len() as u64 - 1)).unwrap();
        let sidecar = Arc::clone(&sidecar.lock());
        let process = Arc::clone(&sidecar.process);
        let wait = if chance(25) { 0 } else { between(100, 12_000) };
        let wait_until = process.now().saturating_add(millis(wait));
        let waiter = log.waiters.fetch_add(1, Ordering::Relaxed);
        let mut acquire = acquire(waiter, if chance(70) { 1_000 } else { 2_000 }, wait_until);
        if chance(30) {
            acquire.mode = LockMode::Shared;
        }
        if chance(25) {
            acquire.renew = RenewMode::Manual;
        }
        let (asked, mode) = (Instant::now(), acquire.mode);
        let (answer, answered) = oneshot::channel();
        sidecar.tell(&keys[key], Message::Acquire(acquire, answer));
        let patience = if chance(10) {
            between(0, 300)
        } else {
            wait + 8_000
        };
        let grant = match timeout(millis(patience), answered).await {
            Ok(Ok(Some(grant))) => grant,
            Ok(_) => continue,
            Err(_) => {
                let cancel = SlotEvent::Cancel(WaiterId(waiter));
                sidecar.tell(&keys[key], Message::Event(cancel));
                continue;
            }
        };
        let belief = Belief {
            key,
            mode,
            token: grant.token.get(),
            asked,
            granted: Instant::now(),
            until: process.truth(grant.deadline.instant()),
            ended: None,
        };
        let index = {
            let mut beliefs = log.beliefs.lock();
            beliefs.push(belief);
            beliefs.len() - 1
        };
        let is_short = chance(if is_slow { 20 } else { 70 });
        let end = Instant::now() + millis(between(0, if is_short { 50 } else { 3_000 }));
        // Only one key has a guard, so that the record of the other one can be deleted.
        let has_guard = key == 0 && chance(30);
        let present = || present(&sidecar, &keys[key], key, grant.token, &log);
        if has_guard {
            present().await;
        }
        while Instant::now() < end {
            sleep(millis(between(20, 400)).min(end - Instant::now())).await;
            let (answer, answered) = oneshot::channel();
            sidecar.tell(&keys[key], Message::Look(grant.lease, answer));
            match timeout(millis(500), answered).await {
                Ok(Ok(Some(deadline))) => {
                    let belief = &mut log.beliefs.lock()[index];
                    belief.until = belief.until.max(process.truth(deadline));
                }
                Ok(Ok(None)) => break,
                _ => {}
            }
        }
        if has_guard {
            // Perhaps after the lease was lost: that is the purpose of a guard.
            present().await;
        }
        // Some forget to release.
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

async fn present(sidecar: &Sidecar, name: &Key, key: usize, token: FencingToken, log: &Log) {
    let asked = Instant::now();
    let verdict = timeout(millis(800), sidecar.backend.fence(name, token)).await;
    if let Ok(Ok(FenceResult::Newest)) = verdict {
        let accepted = (key, token.get(), asked, Instant::now());
        log.accepted.lock().push(accepted);
    }
}

/// Holds a key for as long as the sidecar lives, so that its heartbeat never rests.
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

/// Cuts off, freezes and kills sidecars, sets their wall clocks, and deletes their heartbeats.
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

/// A clock error of up to an hour or up to three days, in milliseconds.
fn random_skew() -> i64 {
    let hours = if chance(50) { 1 } else { 72 };
    let skew = i64::try_from(between(0, hours * 3_600_000)).unwrap();
    if chance(50) { skew } else { -skew }
}

type Holders = Arc<Mutex<JoinSet<()>>>;

/// Starts a sidecar that always holds something.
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

/// Runs a world for 40 seconds of its time, and then looks for what must not be.
async fn run(number: u64, flaw: Flaw) -> Result<(), String> {
    seed(number);
    let versions = [Versions::Global, Versions::Own, Versions::Content]
        [usize::try_from(number / 3 % 3).unwrap()];
    // Every third world is made for the moment when a hold ends: slow messages, one key, long holds and many waiters.
    let is_slow = number % 3 == 2;
    let world = World::new(versions, flaw, is_slow);
    let names = if is_slow { &["a"][..] } else { &["a", "b"] };
    let keys: Vec<_> = names.iter().map(|key| Key::try_new(key).unwrap()).collect();
    let terms = terms();
    let log = Arc::new(Log::default());
    let holders = Holders::default();
    let begin = |number| Arc::new(Mutex::new(start(&world, number, &keys, &terms, &holders)));
    let sidecars: Vec<_> = (0..3).map(begin).collect();
    let stop = Instant::now() + Duration::from_secs(40);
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
    let is_restored = number % 5 == 4;
    if is_restored {
        sleep(Duration::from_secs(5)).await;
        world.restore(Duration::from_secs(5)).await;
    }
    let restored = Instant::now();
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
        // The backup lacks holds and tokens. Each holder must notice that within the longest ttl, and was promised one more.
        let healed = restored + millis(4_000);
        beliefs.retain(|belief| belief.end() > healed);
        log.accepted.lock().retain(|accepted| accepted.2 > healed);
    }
    one_believer_and_rising_tokens(&beliefs)?;
    guards_are_strict(&log.accepted.lock())?;
    every_key_is_free(&world, &keys, &terms, &beliefs).await
}

fn one_believer_and_rising_tokens(beliefs: &[Belief]) -> Result<(), String> {
    for (index, one) in beliefs.iter().enumerate() {
        for other in beliefs[..index].iter().filter(|other| other.key == one.key) {
            let fault = |what: &str| Err(format!("{what}:\n  {other:?}\n  {one:?}"));
            if one.token == other.token {
                return fault("the same token twice");
            }
            let has_fallen = |a: &Belief, b: &Belief| a.granted < b.asked && a.token > b.token;
            if has_fallen(one, other) || has_fallen(other, one) {
                return fault("a token fell");
            }
            let overlap = one.granted < other.end() && other.granted < one.end();
            if overlap && !one.mode.is_compatible(other.mode) {
                return fault("two believers");
            }
        }
    }
    Ok(())
}

fn guards_are_strict(accepted: &[Accepted]) -> Result<(), String> {
    for (key, token, asked, _) in accepted {
        let newer = |other: &&Accepted| other.0 == *key && other.1 > *token && other.3 < *asked;
        if let Some(newer) = accepted.iter().find(newer) {
            return Err(format!("a guard accepted {token} after {}", newer.1));
        }
    }
    Ok(())
}

/// All owners have gone. What they forgot ends with its ttl, and then each key is free for a newcomer.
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
        // A newcomer believes in the place of a dead sidecar for as long as it could last.
        sleep(Duration::from_secs(21)).await;
        let inspected = last.backend.inspect(key).await;
        if inspected.map_err(|error| error.to_string())?.waiters > 0 {
            return Err(format!("a place is left: {}", record()));
        }
    }
    Ok(())
}

fn play(number: u64, flaw: Flaw) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let limit = Duration::from_secs(600);
    let ended = runtime.block_on(async { timeout(limit, run(number, flaw)).await });
    ended.unwrap_or_else(|_| Err("it never ends".to_owned()))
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

/// Each flaw shows in a world that was found by search.
#[test]
fn each_missing_safeguard_is_found() {
    let mut hidden = Flaw::ALL.to_vec();
    hidden.retain(|(flaw, world)| play(*world, *flaw).is_ok());
    assert!(
        hidden.is_empty(),
        "{hidden:?}: find new worlds with the test `search`"
    );
}

#[test]
#[ignore = "searches for new worlds: PAWL_WORLDS=1000 PAWL_FLAW=ForgetsFloor"]
fn search() {
    let wanted = std::env::var("PAWL_FLAW").unwrap_or_default();
    let flaws = Flaw::ALL.into_iter().map(|(flaw, _)| flaw);
    for flaw in flaws.filter(|flaw| format!("{flaw:?}").contains(&wanted)) {
        let first = number("PAWL_SEED", 1);
        let mut worlds = first..first + number("PAWL_WORLDS", 100);
        let found = worlds.find_map(|world| Some((world, play(world, flaw).err()?)));
        println!("{flaw:?}: {found:?}");
        assert!(found.is_some(), "no world shows {flaw:?}");
    }
}
