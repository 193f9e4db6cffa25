//! Compares the scripts with a reference in Rust, on random calls for one key.
//!
//! The server's clock is shifted in steps of 100 s, and every time limit lies halfway between two steps. So the time that really
//! passes decides nothing.

use std::{collections::HashMap, fmt::Write as _, time::Duration};

use pawl_backends::redis::Redis;
use pawl_e2e::server::{
    clock::ShiftedClock,
    redis::{RedisOptions, RedisServer},
};
use pawl_lock::{
    Backend, BackendToken, HoldId, Key, Owner, Ttl,
    backend::{
        AcquireRequest, AcquireResponse, HoldGrant, QueueEntry, ReleaseRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::bench::{abandonment, attempt, backend, release, renew};

const SEEDS: u64 = 100;
const CALLS: usize = 60;
const ATTEMPTS: usize = 7;
/// Seconds, as all times here.
const STEP: u64 = 100;
/// How long a tombstone outlives the ttl. It ends 10 s after a step, which is longer than the calls of a seed take.
const TOMBSTONE: u64 = 60;

/// A hold or a place.
#[derive(Clone, Debug)]
struct Entry {
    request: AcquireRequest,
    till: u64,
}

/// A decision: `Ok` with the mode of the oldest waiter that the hold blocks, or `Err` for a key that is busy.
type Decision = Result<Option<LockMode>, ()>;

/// One key. The id of an attempt is also its rank in the queue.
#[derive(Default)]
struct Reference {
    now: u64,
    holds: Vec<Entry>,
    places: Vec<Entry>,
    tombstones: HashMap<HoldId, u64>,
    /// The hold that expired last since the last grant.
    lost: Option<Entry>,
}

fn remove(entries: &mut Vec<Entry>, id: HoldId) -> Option<Entry> {
    let at = entries.iter().position(|entry| entry.request.hold == id)?;
    Some(entries.remove(at))
}

impl Reference {
    fn pass(&mut self, time: u64) {
        self.now += time;
        let now = self.now;
        let expired = self.holds.extract_if(.., |hold| hold.till <= now);
        self.lost = expired.chain(self.lost.take()).max_by_key(|hold| hold.till);
        self.places.retain(|place| place.till > now);
        self.tombstones.retain(|_, till| *till > now);
    }

    fn is_delayed(&self, request: &AcquireRequest) -> bool {
        let until = |lost: &Entry| lost.till + request.lock_delay.as_secs();
        self.lost.as_ref().map_or(0, until) > self.now
    }

    fn grant(&mut self, request: AcquireRequest) {
        let till = self.now + request.ttl.as_duration().as_secs();
        self.holds.push(Entry { request, till });
        self.lost = None;
    }

    /// Gives a free key to an exclusive place at the head of the queue.
    fn wake(&mut self, asking: Option<HoldId>) {
        if let Some(Entry { request, .. }) = self.places.first()
            && self.holds.is_empty()
            && request.mode == LockMode::Exclusive
            && Some(request.hold) != asking
            && !self.is_delayed(request)
        {
            let place = self.places.remove(0);
            self.grant(place.request);
        }
    }

    fn renew(&mut self, request: &AcquireRequest) -> Decision {
        let mut holds = self.holds.iter_mut();
        let hold = holds
            .find(|hold| hold.request.hold == request.hold)
            .ok_or(())?;
        hold.till = hold
            .till
            .max(self.now + request.ttl.as_duration().as_secs());
        let mut modes = self.places.iter().map(|place| place.request.mode);
        Ok(modes.find(|mode| !mode.is_compatible(request.mode)))
    }

    fn acquire(&mut self, request: &AcquireRequest) -> Decision {
        if self.tombstones.contains_key(&request.hold) {
            return Err(());
        }
        if let Ok(wanted) = self.renew(request) {
            return Ok(wanted);
        }
        let had_place = remove(&mut self.places, request.hold).is_some();
        let conflicts = |entry: &Entry| !entry.request.mode.is_compatible(request.mode);
        let is_ahead =
            |place: &&Entry| request.queue_entry.is_none() || place.request.hold < request.hold;
        let is_ordered = request.order == QueueOrder::Fifo || request.mode == LockMode::Shared;
        let is_behind = is_ordered && self.places.iter().filter(is_ahead).any(conflicts);
        if !(self.holds.iter().any(conflicts) || self.is_delayed(request) || is_behind) {
            self.grant(request.clone());
            return self.renew(request);
        }
        if let Some(place) = request.queue_entry {
            let (request, till) = (request.clone(), self.now + place.ttl.as_secs());
            self.places.push(Entry { request, till });
            self.places.sort_by_key(|place| place.request.hold);
        }
        if had_place {
            self.wake(Some(request.hold));
        }
        Err(())
    }

    fn release(&mut self, id: HoldId, next: Option<&AcquireRequest>) -> (bool, Option<Decision>) {
        let is_late =
            |lost: &mut Entry| lost.request.hold == id && lost.request.mode == LockMode::Exclusive;
        let own = self.lost.take_if(is_late);
        let was_owner = own.or_else(|| remove(&mut self.holds, id)).is_some();
        remove(&mut self.places, id);
        let decision = next.map(|next| self.acquire(next));
        if was_owner || next.is_some() {
            self.wake(next.map(|next| next.hold));
        }
        (was_owner, decision)
    }

    fn abandon(&mut self, request: &AcquireRequest) {
        let id = request.hold;
        let till = self.now + request.ttl.as_duration().as_secs() + TOMBSTONE;
        self.tombstones.insert(id, till);
        let own = remove(&mut self.holds, id).or_else(|| remove(&mut self.places, id));
        if own.is_some() {
            self.wake(None);
        }
    }
}

/// The calls of one seed, on the server and on the reference.
struct Run<'a> {
    backend: &'a Redis,
    reference: Reference,
    random: StdRng,
    attempts: Vec<AcquireRequest>,
    /// The tokens of the holds, by their owners.
    tokens: HashMap<Owner, BackendToken>,
    last: Option<BackendToken>,
    /// The seed and the calls so far.
    story: String,
}

impl<'a> Run<'a> {
    fn new(backend: &'a Redis, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let shared = [0.0, 0.3, 0.7][random.random_range(0..3)];
        let base = AcquireRequest {
            key: Key::try_new(&format!("seed/{seed}")).unwrap(),
            order: [QueueOrder::Fifo, QueueOrder::Any][random.random_range(0..2)],
            lock_delay: Duration::from_secs(2 * STEP * random.random_range(0..2)),
            ..attempt()
        };
        let attempts = (0..ATTEMPTS).map(|rank| AcquireRequest {
            hold: HoldId::from_bits(rank as u128),
            owner: Owner::try_new(&format!("owner {rank}")).unwrap(),
            mode: [LockMode::Exclusive, LockMode::Shared][usize::from(random.random_bool(shared))],
            ..base.clone()
        });
        Self {
            attempts: attempts.collect(),
            backend,
            reference: Reference::default(),
            random,
            tokens: HashMap::new(),
            last: None,
            story: format!("seed {seed}:"),
        }
    }

    fn request(&mut self) -> AcquireRequest {
        let rank = self.random.random_range(0..ATTEMPTS);
        let mut limit = || Duration::from_secs(STEP * self.random.random_range(0..4) + STEP / 2);
        let (ttl, keep) = (Ttl::try_new(limit()).unwrap(), limit());
        let age = Duration::from_secs(self.reference.now + STEP * (ATTEMPTS - rank) as u64);
        let request = 0;
        AcquireRequest {
            ttl,
            queue_entry: self.random.random_bool(0.7).then_some(QueueEntry {
                age,
                ttl: keep,
                sequence: request,
            }),
            ..self.attempts[rank].clone()
        }
    }

    /// The decision of an answer. A new hold must report the last token as the previous one.
    fn decision(&self, answer: &AcquireResponse) -> Decision {
        let AcquireResponse::Granted(granted) = answer else {
            return Err(());
        };
        if Some(granted.token) > self.last {
            assert_eq!(granted.previous, self.last, "{}", self.story);
        }
        Ok(granted.wanted.map(|wanted| wanted.mode))
    }

    async fn call(&mut self) {
        let (request, next) = (self.request(), self.request());
        let kind = [
            "acquire", "acquire", "acquire", "renew", "renew", "release", "release", "next",
            "abandon",
        ];
        let kind = kind[self.random.random_range(0..kind.len())];
        let (now, owner, other) = (self.reference.now, &request.owner, &next.owner);
        write!(self.story, "\n{now} s: {kind} by {owner}, next is {other}").unwrap();
        // The scripts find a hold by its id alone.
        let granted = HoldGrant {
            token: BackendToken::MIN,
            previous: None,
            session: 0,
            valid_for: None,
            wanted: None,
        };
        match kind {
            "acquire" => {
                let answer = Backend::acquire(self.backend, &request).await.unwrap();
                let expected = self.reference.acquire(&request);
                assert_eq!(self.decision(&answer), expected, "{}", self.story);
            }
            "renew" => {
                let decision = match renew(self.backend, &request, granted).await {
                    RenewResponse::Extended { wanted, .. } => Ok(wanted.map(|wanted| wanted.mode)),
                    RenewResponse::NotOwner => Err(()),
                };
                assert_eq!(decision, self.reference.renew(&request), "{}", self.story);
            }
            "abandon" => {
                self.backend.abandon(&abandonment(&request)).await.unwrap();
                self.reference.abandon(&request);
            }
            _ => {
                let release = ReleaseRequest {
                    remaining_min_hold: Duration::ZERO,
                    next: (kind == "next").then_some(next),
                    ..release(&request, granted)
                };
                let released = self.backend.release(&release).await.unwrap();
                let decision = released.next.map(|answer| self.decision(&answer));
                let expected = self.reference.release(request.hold, release.next.as_ref());
                assert_eq!((released.was_owner, decision), expected, "{}", self.story);
            }
        }
    }

    /// Compares holders, their ends and the number of waiters. A token is that of the same hold as before, or larger than all.
    async fn compare(&mut self) {
        let seen = self.backend.inspect(&self.attempts[0].key).await.unwrap();
        let Reference {
            now, holds, places, ..
        } = &self.reference;
        let mut found = Vec::new();
        let before = std::mem::take(&mut self.tokens);
        for holder in seen.holders {
            let token = holder.token.unwrap();
            if before.get(&holder.owner) != Some(&token) {
                assert!(self.last.replace(token) < Some(token), "{}", self.story);
            }
            self.tokens.insert(holder.owner.clone(), token);
            found.push((holder.owner, holder.expires_in.unwrap().as_secs() / STEP));
        }
        let shown = |hold: &Entry| (hold.request.owner.clone(), (hold.till - now) / STEP);
        let mut expected: Vec<_> = holds.iter().map(shown).collect();
        found.sort();
        expected.sort();
        assert_eq!(
            (found, seen.waiters as usize),
            (expected, places.len()),
            "{}",
            self.story
        );
    }
}

#[tokio::test]
async fn the_scripts_decide_as_the_reference_does() {
    let clock = ShiftedClock::new();
    let server = RedisServer::start(RedisOptions {
        environment: clock.environment(),
        ..RedisOptions::default()
    });
    let backend = backend(server.url());
    let mut shift = 0;
    for seed in 0..SEEDS {
        let mut run = Run::new(&backend, seed);
        for _ in 0..CALLS {
            if run.random.random_bool(0.2) {
                shift += STEP.cast_signed();
                clock.shift(shift);
                run.reference.pass(STEP);
            }
            run.call().await;
            run.compare().await;
        }
    }
}
