//! The state of a test double: who holds and who waits for each key.

use std::collections::{BTreeMap, HashMap};
use std::task::Waker;

use super::MemorySidecar;
use super::mark::Mark;
use crate::clock::Instant;
use crate::error::{Error, Holder, Lost};
use crate::request::{AcquireRequest, ONLY_POLICY, permit_key};

/// The policy that `-` selects in a request, as under `pawl-sidecar --dev`.
const DEFAULT_POLICY: &str = "default";

/// Identifies a claim and its stream. A later claim has a larger id.
pub(super) type ClaimId = u64;

/// The policy and the key of a job.
type MarkId = (String, Vec<String>);

/// The state of a test double. It has no task or timer: a change wakes all streams, and each of
/// them then advances its own claim.
#[derive(Default)]
pub(super) struct LockTable {
    /// In the order of their arrival, which is also the order of the queues.
    claims: BTreeMap<ClaimId, Claim>,
    streams: HashMap<ClaimId, OpenStream>,
    marks: HashMap<MarkId, Mark>,
    is_failing: bool,
    last_id: ClaimId,
    last_token: u64,
}

struct Claim {
    request: AcquireRequest,
    stage: Stage,
    /// The keys of the request, or else that of the permit that the claim holds or waits for.
    keys: Vec<String>,
    permit: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    Leased {
        token: u64,
        granted_at: Instant,
    },
    /// The lease has ended, but its `min_hold` has not.
    MinHold {
        until: Instant,
    },
    /// The test holds the key.
    Foreign,
}

#[derive(Default)]
struct OpenStream {
    waker: Option<Waker>,
    /// Why the stream's lease has ended.
    end: Option<Lost>,
}

/// The result of a waiter's attempt to get its keys.
pub(super) enum Admission {
    Granted {
        keys: Vec<String>,
        permit: Option<u32>,
        token: u64,
    },
    Busy {
        error: Error,
        position: u64,
        /// When the next claim ends by itself, which may free a key or a permit.
        ends_at: Option<Instant>,
    },
    Refused(Error),
}

impl LockTable {
    pub(super) fn open_stream(&mut self, request: &AcquireRequest) -> ClaimId {
        let request = AcquireRequest {
            policy: resolve(&request.policy).to_owned(),
            ..request.clone()
        };

        let id = self.insert(request, Stage::Waiting);
        self.streams.insert(id, OpenStream::default());
        id
    }

    /// Leaves the queue, or releases the lease.
    pub(super) fn close_stream(&mut self, id: ClaimId) {
        self.streams.remove(&id);
        self.end_claim(id, Lost::released);
    }

    /// Wakes `waker` at the next change. Returns why the stream's lease has ended, if it has.
    pub(super) fn watch(&mut self, id: ClaimId, waker: &Waker) -> Option<Lost> {
        let stream = self.streams.get_mut(&id)?;
        stream.waker = Some(waker.clone());
        stream.end.clone()
    }

    /// Grants a waiter its keys if nothing stands in its way.
    pub(super) fn admit(&mut self, id: ClaimId, now: Instant) -> Admission {
        self.select_permits();
        let Claim {
            request,
            keys,
            permit,
            ..
        } = &self.claims[&id];
        if self.is_failing {
            return Admission::Refused(failure());
        }
        if request.is_once()
            && let Some(mark) = self.marks.get(&mark_id(request))
            && let Err(error) = mark.admit(request, now)
        {
            return Admission::Refused(error);
        }

        // A holder is a better reason than a waiter.
        let is_waiting = |claim: &&Claim| claim.stage == Stage::Waiting;
        if let Some(blocker) = self.blockers(id, request, keys).min_by_key(is_waiting) {
            let error = blocker.held_error(request);
            if request.skip_if_held && error.allows_skip() {
                return Admission::Refused(error);
            }

            let ahead = self.blockers(id, request, keys).filter(is_waiting);
            return Admission::Busy {
                error,
                position: ahead.count() as u64 + 1,
                ends_at: self.claims.values().filter_map(Claim::ends_at).min(),
            };
        }

        let (keys, permit) = (keys.clone(), *permit);
        self.last_token += 1;
        let token = self.last_token;
        self.claims.entry(id).and_modify(|claim| {
            claim.stage = Stage::Leased {
                token,
                granted_at: now,
            };
        });
        self.wake_all();
        Admission::Granted {
            keys,
            permit,
            token,
        }
    }

    pub(super) fn release(&mut self, id: ClaimId, is_done: bool) -> Result<(), Error> {
        if let Some(lost) = self.streams.get(&id).and_then(|stream| stream.end.clone()) {
            return Err(lost.into());
        }

        if let Some(Claim { request, .. }) = self.claims.get(&id).filter(|_| is_done) {
            if self.is_failing {
                return Err(failure());
            }
            let mark = self.marks.entry(mark_id(request)).or_default();
            mark.add(request, MemorySidecar::CLOCK.now());
        }

        self.end_claim(id, Lost::released);
        Ok(())
    }

    pub(super) fn holder(&self, policy: &str, key: &str) -> Option<Holder> {
        let mut claims = self.claims.values().filter(|claim| claim.has_key(key));
        let claim = claims.find(|claim| match claim.stage {
            Stage::Leased { .. } => claim.request.policy == resolve(policy),
            Stage::Foreign => true,
            Stage::Waiting | Stage::MinHold { .. } => false,
        });
        claim.map(Claim::holder)
    }

    /// Ends the leases, pauses and marks whose time is over.
    pub(super) fn expire(&mut self, now: Instant) {
        let is_over = |end: Option<Instant>| end.is_some_and(|end| end <= now);

        self.marks.retain(|_, mark| mark.has_valid_run(now));
        for id in self.select(|claim| is_over(claim.ends_at())) {
            self.end_claim(id, |keys| {
                Lost::new(keys, "max_hold", "the lease reached its max_hold")
            });
        }
    }

    pub(super) fn hold(&mut self, key: &str) -> Result<(), Error> {
        let request = AcquireRequest {
            policy: ONLY_POLICY.to_owned(),
            keys: vec![key.to_owned()],
            owner: Some("another-owner".to_owned()),
            ..AcquireRequest::default()
        };
        self.select_permits();
        if let Some(blocker) = self.blockers(ClaimId::MAX, &request, &request.keys).next() {
            return Err(blocker.held_error(&request));
        }

        self.insert(request, Stage::Foreign);
        Ok(())
    }

    pub(super) fn free(&mut self, key: &str) -> Result<(), Error> {
        if self.revoke(|claim| claim.stage == Stage::Foreign && claim.has_key(key)) {
            return Ok(());
        }
        let detail = format!("cannot free {key:?}, because hold() was not called for it");
        Err(Error::invalid("not_held", detail))
    }

    pub(super) fn lose(&mut self, key: &str) -> Result<(), Error> {
        if self.revoke(|claim| matches!(claim.stage, Stage::Leased { .. }) && claim.has_key(key)) {
            return Ok(());
        }
        let detail = format!("cannot lose {key:?}, because no lease holds it");
        Err(Error::invalid("not_held", detail))
    }

    pub(super) fn set_failing(&mut self, is_failing: bool) {
        self.is_failing = is_failing;
        self.wake_all();
    }

    pub(super) fn reset(&mut self) {
        self.revoke(|claim| claim.stage != Stage::Waiting);
        self.marks.clear();
        self.set_failing(false);
    }

    fn insert(&mut self, request: AcquireRequest, stage: Stage) -> ClaimId {
        self.last_id += 1;
        let claim = Claim {
            keys: request.keys.clone(),
            permit: None,
            request,
            stage,
        };
        self.claims.insert(self.last_id, claim);
        self.last_id
    }

    fn select(&self, predicate: impl Fn(&Claim) -> bool) -> Vec<ClaimId> {
        let selected = self.claims.iter().filter(|(_, claim)| predicate(claim));
        selected.map(|(id, _)| *id).collect()
    }

    /// Lets each waiter for a permit wait for the lowest one that is free, or else for permit 0.
    fn select_permits(&mut self) {
        for id in self.select(|claim| claim.stage == Stage::Waiting) {
            let request = &self.claims[&id].request;
            let Some(permits) = request.permits else {
                continue;
            };

            let keys_of = |permit| vec![permit_key(&request.keys[0], permit)];
            let is_free = |permit: &u32| {
                self.blockers(id, request, &keys_of(*permit))
                    .next()
                    .is_none()
            };
            let permit = (0..permits).find(is_free).unwrap_or(0);
            let keys = keys_of(permit);
            self.claims
                .entry(id)
                .and_modify(|claim| (claim.keys, claim.permit) = (keys, Some(permit)));
        }
    }

    /// Returns the claims that keep a waiter from `keys`: those that have one, and earlier waiters.
    fn blockers(
        &self,
        id: ClaimId,
        request: &AcquireRequest,
        keys: &[String],
    ) -> impl Iterator<Item = &Claim> {
        self.claims
            .iter()
            .filter(move |(other, claim)| **other < id || claim.stage != Stage::Waiting)
            .map(|(_, claim)| claim)
            .filter(move |claim| claim.conflicts_with(request, keys))
    }

    /// Removes claims, whatever their `min_hold`. Returns whether there were any.
    fn revoke(&mut self, predicate: impl Fn(&Claim) -> bool) -> bool {
        let ids = self.select(predicate);
        for id in &ids {
            self.end_claim(*id, |keys| {
                Lost::new(keys, "not_owner", "the test double ended the lease")
            });
            self.claims.remove(id);
        }
        !ids.is_empty()
    }

    /// Ends a claim, and tells its stream why. The keys stay closed for the rest of `min_hold`.
    fn end_claim(&mut self, id: ClaimId, reason: impl FnOnce(&[String]) -> Lost) {
        let Some(mut claim) = self.claims.remove(&id) else {
            return;
        };
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.end.get_or_insert(reason(&claim.keys));
        }

        let closed_until = match claim.stage {
            Stage::Leased { granted_at, .. } => claim.request.min_hold.map(|min| granted_at + min),
            Stage::MinHold { until } => Some(until),
            Stage::Waiting | Stage::Foreign => None,
        };
        if let Some(until) = closed_until.filter(|until| MemorySidecar::CLOCK.now() < *until) {
            claim.stage = Stage::MinHold { until };
            self.claims.insert(id, claim);
        }
        self.wake_all();
    }

    fn wake_all(&mut self) {
        let streams = self.streams.values_mut();
        for waker in streams.filter_map(|stream| stream.waker.take()) {
            waker.wake();
        }
    }
}

impl Claim {
    fn has_key(&self, key: &str) -> bool {
        self.keys.iter().any(|own| own == key)
    }

    /// Only a key that the test holds has the policy `-`. It is busy in every policy.
    fn conflicts_with(&self, other: &AcquireRequest, keys: &[String]) -> bool {
        let policies = [self.request.policy.as_str(), other.policy.as_str()];
        (policies[0] == policies[1] || policies.contains(&ONLY_POLICY))
            && keys.iter().any(|key| self.has_key(key))
            && !(self.request.is_shared && other.is_shared)
    }

    /// Returns when the claim's stage ends by itself.
    fn ends_at(&self) -> Option<Instant> {
        match self.stage {
            Stage::Leased { granted_at, .. } => self.request.max_hold.map(|max| granted_at + max),
            Stage::MinHold { until } => Some(until),
            Stage::Waiting | Stage::Foreign => None,
        }
    }

    fn holder(&self) -> Holder {
        Holder {
            owner: self.request.owner.as_deref().unwrap_or("memory").to_owned(),
            token: match self.stage {
                Stage::Leased { token, .. } => Some(token),
                Stage::Waiting | Stage::MinHold { .. } | Stage::Foreign => None,
            },
        }
    }

    /// Returns the error of a request that this claim blocks.
    fn held_error(&self, blocked: &AcquireRequest) -> Error {
        let keys = self.keys.join(", ");
        if blocked.is_shared && self.stage == Stage::Waiting {
            return Error::Held {
                reason: "reserved".to_owned(),
                detail: format!("the key {keys} is reserved for an earlier waiter"),
                holder: None,
                retry_after: None,
            };
        }

        let holder = self.holder();
        let is_min_hold = matches!(self.stage, Stage::MinHold { .. });

        Error::Held {
            reason: if is_min_hold { "min_hold" } else { "held" }.to_owned(),
            detail: format!("the key {keys} is held by {}", holder.owner),
            holder: Some(holder),
            retry_after: None,
        }
    }
}

fn resolve(policy: &str) -> &str {
    match policy {
        ONLY_POLICY => DEFAULT_POLICY,
        named => named,
    }
}

fn mark_id(request: &AcquireRequest) -> MarkId {
    (request.policy.clone(), request.keys.clone())
}

fn failure() -> Error {
    let detail = "simulated outage in the test double; call recover() to end it";
    Error::unavailable("backend_unavailable", detail)
}
