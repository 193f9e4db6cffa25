//! Compares the Lua scripts with a reference model in Rust, using random calls for one key.
//!
//! The server's clock is shifted in steps of 100 s, and every time limit lies halfway between two
//! steps. So the real time that passes during the test has no effect.

use std::{collections::HashMap, fmt::Write as _, time::Duration};

use pawl_e2e::{
    harness::{BackendHandle, release_request},
    server::{
        clock::ShiftedClock,
        redis::{RedisOptions, RedisServer},
    },
};
use pawl_lock::{
    BackendToken, HoldId, Key, Owner, Ttl,
    backend::{AcquireRequest, AcquireResponse, QueueEntry, ReleaseRequest, RenewResponse},
    lease::{LockMode, QueueOrder},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::fixture::{attempt, open_backend_at};

const SEEDS: u64 = 100;
const CALLS_PER_SEED: usize = 60;
const ATTEMPTS: usize = 7;
/// How far the clock is shifted at once. All times in the model are in seconds.
const STEP_SECS: u64 = 100;
/// How long a tombstone outlives the ttl. With this margin it expires 10 s after a step, which is
/// longer than the calls of one seed take.
const TOMBSTONE_MARGIN_SECS: u64 = 60;

/// A hold or a queue entry.
#[derive(Clone, Debug)]
struct ModelEntry {
    request: AcquireRequest,
    expires_at: u64,
}

/// The result of an acquire or a renewal: `Ok` with the mode of the oldest waiter that the hold
/// blocks, or `Err` if the attempt does not hold the key.
type Decision = Result<Option<LockMode>, ()>;

/// The expected state of one key. The id of an attempt is also its rank in the queue.
#[derive(Default)]
struct ReferenceModel {
    now: u64,
    holds: Vec<ModelEntry>,
    queue: Vec<ModelEntry>,
    tombstones: HashMap<HoldId, u64>,
    /// The most recently expired hold, unless there has been a grant since.
    lost: Option<ModelEntry>,
}

fn remove(entries: &mut Vec<ModelEntry>, id: HoldId) -> Option<ModelEntry> {
    let at = entries.iter().position(|entry| entry.request.hold == id)?;
    Some(entries.remove(at))
}

impl ReferenceModel {
    fn advance(&mut self, seconds: u64) {
        self.now += seconds;
        let now = self.now;
        let expired = self.holds.extract_if(.., |hold| hold.expires_at <= now);
        self.lost = expired
            .chain(self.lost.take())
            .max_by_key(|hold| hold.expires_at);
        self.queue.retain(|entry| entry.expires_at > now);
        self.tombstones.retain(|_, expires_at| *expires_at > now);
    }

    fn is_in_lock_delay(&self, request: &AcquireRequest) -> bool {
        let until = |lost: &ModelEntry| lost.expires_at + request.lock_delay.as_secs();
        self.lost.as_ref().map_or(0, until) > self.now
    }

    fn grant(&mut self, request: AcquireRequest) {
        let expires_at = self.now + request.ttl.as_duration().as_secs();
        self.holds.push(ModelEntry {
            request,
            expires_at,
        });
        self.lost = None;
    }

    /// Grants a free key to the first queue entry, if that is exclusive and does not belong to the
    /// `caller`.
    fn hand_over(&mut self, caller: Option<HoldId>) {
        if let Some(ModelEntry { request, .. }) = self.queue.first()
            && self.holds.is_empty()
            && request.mode == LockMode::Exclusive
            && Some(request.hold) != caller
            && !self.is_in_lock_delay(request)
        {
            let entry = self.queue.remove(0);
            self.grant(entry.request);
        }
    }

    fn renew(&mut self, request: &AcquireRequest) -> Decision {
        let mut holds = self.holds.iter_mut();
        let hold = holds
            .find(|hold| hold.request.hold == request.hold)
            .ok_or(())?;
        hold.expires_at = hold
            .expires_at
            .max(self.now + request.ttl.as_duration().as_secs());

        let mut modes = self.queue.iter().map(|entry| entry.request.mode);
        Ok(modes.find(|mode| !mode.is_compatible(request.mode)))
    }

    fn acquire(&mut self, request: &AcquireRequest) -> Decision {
        if self.tombstones.contains_key(&request.hold) {
            return Err(());
        }
        if let Ok(waiter_mode) = self.renew(request) {
            return Ok(waiter_mode);
        }

        let was_queued = remove(&mut self.queue, request.hold).is_some();
        let conflicts = |entry: &ModelEntry| !entry.request.mode.is_compatible(request.mode);
        let is_ahead = |entry: &&ModelEntry| {
            request.queue_entry.is_none() || entry.request.hold < request.hold
        };
        let is_ordered = request.order == QueueOrder::Fifo || request.mode == LockMode::Shared;
        let is_behind = is_ordered && self.queue.iter().filter(is_ahead).any(conflicts);
        if !(self.holds.iter().any(conflicts) || self.is_in_lock_delay(request) || is_behind) {
            self.grant(request.clone());
            return self.renew(request);
        }

        if let Some(entry) = request.queue_entry {
            let request = request.clone();
            let expires_at = self.now + entry.ttl.as_secs();
            self.queue.push(ModelEntry {
                request,
                expires_at,
            });
            self.queue.sort_by_key(|entry| entry.request.hold);
        }
        if was_queued {
            self.hand_over(Some(request.hold));
        }
        Err(())
    }

    /// Returns whether the attempt `id` held the key, and the decision for the `next` attempt.
    fn release(&mut self, id: HoldId, next: Option<&AcquireRequest>) -> (bool, Option<Decision>) {
        let is_late = |lost: &mut ModelEntry| {
            lost.request.hold == id && lost.request.mode == LockMode::Exclusive
        };
        let removed = self.lost.take_if(is_late);
        let was_owner = removed.or_else(|| remove(&mut self.holds, id)).is_some();
        remove(&mut self.queue, id);

        let decision = next.map(|next| self.acquire(next));
        if was_owner || next.is_some() {
            self.hand_over(next.map(|next| next.hold));
        }
        (was_owner, decision)
    }

    fn abandon(&mut self, request: &AcquireRequest) {
        let id = request.hold;
        let expires_at = self.now + request.ttl.as_duration().as_secs() + TOMBSTONE_MARGIN_SECS;
        self.tombstones.insert(id, expires_at);
        let removed = remove(&mut self.holds, id).or_else(|| remove(&mut self.queue, id));
        if removed.is_some() {
            self.hand_over(None);
        }
    }
}

/// Runs the random calls of one seed on both the server and the model.
struct Comparison<'a> {
    sidecar: &'a BackendHandle,
    model: ReferenceModel,
    random: StdRng,
    attempts: Vec<AcquireRequest>,
    /// The token of each hold, by its owner.
    tokens: HashMap<Owner, BackendToken>,
    last_token: Option<BackendToken>,
    /// The seed and the calls so far, for failure messages.
    trace: String,
}

impl<'a> Comparison<'a> {
    fn new(sidecar: &'a BackendHandle, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let shared_probability = [0.0, 0.3, 0.7][random.random_range(0..3)];
        let base = AcquireRequest {
            key: Key::try_new(&format!("seed/{seed}")).unwrap(),
            order: [QueueOrder::Fifo, QueueOrder::Any][random.random_range(0..2)],
            lock_delay: Duration::from_secs(2 * STEP_SECS * random.random_range(0..2)),
            ..attempt()
        };
        let attempts = (0..ATTEMPTS).map(|rank| AcquireRequest {
            hold: HoldId::from_bits(rank as u128),
            owner: Owner::try_new(&format!("owner {rank}")).unwrap(),
            mode: [LockMode::Exclusive, LockMode::Shared]
                [usize::from(random.random_bool(shared_probability))],
            ..base.clone()
        });

        Self {
            attempts: attempts.collect(),
            sidecar,
            model: ReferenceModel::default(),
            random,
            tokens: HashMap::new(),
            last_token: None,
            trace: format!("seed {seed}:"),
        }
    }

    fn random_request(&mut self) -> AcquireRequest {
        let rank = self.random.random_range(0..ATTEMPTS);
        let mut random_ttl =
            || Duration::from_secs(STEP_SECS * self.random.random_range(0..4) + STEP_SECS / 2);
        let ttl = Ttl::try_new(random_ttl()).unwrap();
        let entry_ttl = random_ttl();
        let age = Duration::from_secs(self.model.now + STEP_SECS * (ATTEMPTS - rank) as u64);

        AcquireRequest {
            ttl,
            queue_entry: self.random.random_bool(0.7).then_some(QueueEntry {
                age,
                ttl: entry_ttl,
                sequence: 0,
                accepts_handover: true,
            }),
            ..self.attempts[rank].clone()
        }
    }

    /// Converts a response to a decision. Also asserts that a new hold reports the last token as
    /// its previous one.
    fn to_decision(&self, response: &AcquireResponse) -> Decision {
        let AcquireResponse::Granted(granted) = response else {
            return Err(());
        };
        if Some(granted.token) > self.last_token {
            assert_eq!(granted.previous, self.last_token, "{}", self.trace);
        }
        Ok(granted.remote_waiter.map(|waiter| waiter.mode))
    }

    async fn random_call(&mut self) {
        let request = self.random_request();
        let next = self.random_request();
        // A kind that is listed more often is more likely. "next" is a release with a next attempt.
        let kinds = [
            "acquire", "acquire", "acquire", "renew", "renew", "release", "release", "next",
            "abandon",
        ];
        let kind = kinds[self.random.random_range(0..kinds.len())];
        let now = self.model.now;
        let owner = &request.owner;
        let other = &next.owner;
        write!(self.trace, "\n{now} s: {kind} by {owner}, next is {other}").unwrap();

        // An exclusive hold that has expired can still be released, and has the last token.
        let token = self.tokens.get(owner).copied().or(self.last_token);
        let token = token.unwrap_or(BackendToken::MIN);

        match kind {
            "acquire" => {
                let response = self.sidecar.acquire(&request).await;
                let expected = self.model.acquire(&request);
                assert_eq!(self.to_decision(&response), expected, "{}", self.trace);
            }
            "renew" => {
                let decision = match self.sidecar.renew(&request, token).await {
                    RenewResponse::Extended {
                        remote_waiter: wanted,
                        ..
                    } => Ok(wanted.map(|waiter| waiter.mode)),
                    RenewResponse::NotOwner => Err(()),
                };
                assert_eq!(decision, self.model.renew(&request), "{}", self.trace);
            }
            "abandon" => {
                self.sidecar.abandon(&request).await;
                self.model.abandon(&request);
            }
            _ => {
                let release = ReleaseRequest {
                    next: (kind == "next").then_some(next),
                    ..release_request(&request, token)
                };
                let released = self.sidecar.backend.release(&release).await.unwrap();
                let decision = released.next.map(|response| self.to_decision(&response));
                let expected = self.model.release(request.hold, release.next.as_ref());
                assert_eq!((released.was_owner, decision), expected, "{}", self.trace);
            }
        }
    }

    /// Compares the holders, their expiries and the number of waiters. Each token must be unchanged
    /// for the same hold, or larger than all earlier tokens.
    async fn compare(&mut self) {
        let inspection = self.sidecar.inspect(&self.attempts[0].key).await;

        let ReferenceModel {
            now, holds, queue, ..
        } = &self.model;
        let mut actual = Vec::new();
        let before = std::mem::take(&mut self.tokens);
        for holder in inspection.holders {
            let token = holder.token.unwrap();
            if before.get(&holder.owner) != Some(&token) {
                assert!(
                    self.last_token.replace(token) < Some(token),
                    "{}",
                    self.trace
                );
            }
            self.tokens.insert(holder.owner.clone(), token);
            actual.push((
                holder.owner,
                holder.expires_in.unwrap().as_secs() / STEP_SECS,
            ));
        }

        let summarize = |hold: &ModelEntry| {
            (
                hold.request.owner.clone(),
                (hold.expires_at - now) / STEP_SECS,
            )
        };
        let mut expected: Vec<_> = holds.iter().map(summarize).collect();
        actual.sort();
        expected.sort();
        assert_eq!(
            (actual, inspection.waiters as usize),
            (expected, queue.len()),
            "{}",
            self.trace
        );
    }
}

#[tokio::test]
async fn the_scripts_match_the_reference_model() {
    let clock = ShiftedClock::new();
    let server = RedisServer::start(RedisOptions {
        environment: clock.environment(),
        ..RedisOptions::default()
    });
    let sidecar = open_backend_at(server.url());

    let mut shift = 0;
    for seed in 0..SEEDS {
        let mut run = Comparison::new(&sidecar, seed);
        for _ in 0..CALLS_PER_SEED {
            if run.random.random_bool(0.2) {
                shift += STEP_SECS.cast_signed();
                clock.set_offset(shift);
                run.model.advance(STEP_SECS);
            }
            run.random_call().await;
            run.compare().await;
        }
    }
}
