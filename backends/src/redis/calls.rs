//! Translates each backend call into one script invocation.

use std::{fmt::Display, sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, BackendToken, HoldId, Instant, Key, Occurrence, Owner, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendEvent,
        KeyInspection, ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse, Vacancy,
    },
    lease::{LockMode, QueueOrder},
    mark::{MAX_OCCURRENCES, Mark, MarkChange, MarkRequest, MarkResponse, OccurrenceDigest},
    name::percent,
};

use super::{
    TOMBSTONE_MARGIN,
    connection::{RedisConnection, ScriptInvocation},
    hash_slot, mark,
    recovery::CheckedRecord,
    reply::{self, ProbeReport},
    scripts::{
        ABANDON, ACQUIRE, CHANGE_MARK, CHECK_RECOVERY, INSPECT, PROBE, RAISE_TOKEN, READ_MARK,
        RELEASE, RELEASE_WITH_MIN_HOLD, RENEW, REPAIR, Script, UNDO_GRANT,
    },
};
use crate::{Scope, sink::EventSink};

// The suffixes of a lock's Redis keys.
pub(super) const HEAD_SUFFIX: &str = "";
const ENTRIES_SUFFIX: &str = ":e";
pub(super) const MARK_SUFFIX: &str = ":d";

/// The suffix of the scope's floors, which are named like a Redis key of [`PROBE_KEY`].
const FLOORS_SUFFIX: &str = ":f";

/// The suffix of a recovery record, which is named like a Redis key of a lock with a number as key.
const RECOVERY_SUFFIX: &str = ":r";

/// The suffixes of the Redis keys that every lock script receives as `KEYS`.
const LOCK_SUFFIXES: [&str; 2] = [HEAD_SUFFIX, ENTRIES_SUFFIX];

/// Lets the server derive a new token from its own clock. Only Redlock proposes tokens, so that all
/// its nodes assign the same one.
pub(super) const NO_PROPOSED_TOKEN: Option<u64> = None;

/// The key that the probe script uses. No real lock has an empty key.
pub(super) const PROBE_KEY: &str = "";

/// Builds and sends the script invocations for one scope.
pub(crate) struct ScriptClient {
    /// The part of every Redis key name that precedes the lock's key.
    pub(super) prefix: String,
    /// The suffix of this sidecar's channel: its id in hexadecimal.
    channel: String,
    /// What precedes the claim of a new entry: the addition that names this sidecar's host.
    claim_additions: String,
    /// How long a head that no floor covers is kept after its last use, in milliseconds.
    keep_tokens_millis: u64,
    role: ServerRole,
    /// Whether scripts grant only with the consent of the recovery record.
    has_recovery_pause: bool,
    /// Receives the requests to break a lease that renewals find.
    events: Arc<EventSink>,
}

/// How a server takes part in granting locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ServerRole {
    /// The server decides on its own, and has the scope's floors.
    Standalone,
    /// The server decides on its own for its hash slots. A script can reach only one of those, so
    /// there are no floors.
    ClusterNode,
    /// The server is one Redlock node. Its keys have a different prefix, so that `redis` and
    /// `redlock` policies can share a server. It has no floors, because they would make the nodes
    /// assign different tokens.
    RedlockNode,
}

/// A hold that a majority of Redlock nodes has confirmed, with all that a copy of it needs.
#[derive(Clone)]
pub(crate) struct ConfirmedHold {
    pub(crate) key: Key,
    pub(crate) id: HoldId,
    pub(crate) mode: LockMode,
    pub(crate) owner: Owner,
    pub(crate) token: BackendToken,
    pub(crate) may_idle: bool,
    pub(crate) vacancy: Option<Vacancy>,
    pub(crate) ttl: Ttl,
    pub(crate) granted_at: Instant,
    /// The start of the latest call that a majority has confirmed, from which `ttl` counts.
    pub(crate) confirmed_at: Instant,
}

/// Returns the channel on which scripts publish hints for a sidecar.
pub(crate) fn hint_channel(sidecar_id: u64) -> String {
    format!("pawl:ch:{sidecar_id:016x}")
}

impl ScriptClient {
    pub(crate) fn new(
        scope: &Scope,
        sidecar_id: u64,
        keep_tokens: Duration,
        role: ServerRole,
    ) -> Self {
        Self {
            prefix: match role {
                ServerRole::Standalone | ServerRole::ClusterNode => format!("pawl:{{{scope}|"),
                ServerRole::RedlockNode => format!("pawl:redlock:{{{scope}|"),
            },
            channel: format!("{sidecar_id:016x}"),
            claim_additions: String::new(),
            keep_tokens_millis: millis(keep_tokens),
            role,
            has_recovery_pause: false,
            events: Arc::default(),
        }
    }

    /// Sets where the events from the scripts' replies go.
    pub(crate) fn with_events(self, events: Arc<EventSink>) -> Self {
        Self { events, ..self }
    }

    /// Sets whether scripts keep the [recovery pause](super::recovery).
    pub(super) fn with_recovery_pause(self, has_recovery_pause: bool) -> Self {
        Self {
            has_recovery_pause,
            ..self
        }
    }

    /// Sets the pod or host that new entries name.
    pub(crate) fn with_host(self, host: Option<&Owner>) -> Self {
        let addition = |host: &Owner| format!(";host={} ", percent::encode_word(host.as_str()));
        Self {
            claim_additions: host.map_or_default(addition),
            ..self
        }
    }

    /// Returns the `GRANT` argument for a hold with this token (see `scripts/prelude.lua`). A
    /// Redlock node may have given the hold another number than the majority, so it accepts any.
    fn grant_token(&self, token: impl Display) -> impl Display {
        let role = self.role;
        std::fmt::from_fn(move |f| match role {
            ServerRole::Standalone | ServerRole::ClusterNode => token.fmt(f),
            ServerRole::RedlockNode => f.write_str("0"),
        })
    }

    /// Formats the name of one of a lock's Redis keys.
    ///
    /// The server treats names as bytes, so nothing is escaped. The last closing brace ends the
    /// lock's key, and the hash tag is the same for all suffixes.
    fn redis_key(&self, key: &str, suffix: &str) -> impl Display {
        std::fmt::from_fn(move |f| write!(f, "{}{key}}}{suffix}", self.prefix))
    }

    /// Returns the cluster hash slot that contains all Redis keys of a lock.
    pub(super) fn hash_slot(&self, key: &str) -> u16 {
        hash_slot::for_key(&self.redis_key(key, HEAD_SUFFIX).to_string())
    }

    /// Starts an invocation with the Redis keys of the given locks and of the floors, and with
    /// `keep_tokens`, which is the first argument of all lock scripts.
    pub(super) fn invocation(&self, script: &'static Script, keys: &[&str]) -> ScriptInvocation {
        let mut invocation = self.declare_keys(script, keys, None);
        invocation.arg(self.keep_tokens_millis);
        invocation
    }

    /// Like [`Self::invocation`] for one lock, and a script that includes `scripts/pause.lua`.
    fn pausable_invocation(
        &self,
        script: &'static Script,
        key: &Key,
        connection: &RedisConnection,
    ) -> ScriptInvocation {
        if !self.has_recovery_pause {
            return self.invocation(script, &[key.as_str()]);
        }

        let record = connection.checked_record.load();
        let record = record.as_deref();
        let epoch = record.map_or(0, CheckedRecord::epoch_id);
        let name = record.map(|record| record.name.as_str());

        // In a Cluster, the declared keys must share a hash slot.
        let declared = name.filter(|_| self.role == ServerRole::Standalone);
        let mut invocation = self.declare_keys(script, &[key.as_str()], declared);
        let (keep_tokens, name) = (self.keep_tokens_millis, name.unwrap_or_default());
        invocation.arg(format_args!("{keep_tokens} {epoch} {name}"));
        invocation
    }

    /// Returns the Redis key of the recovery record with this number.
    pub(super) fn recovery_record(&self, number: u32) -> String {
        self.redis_key(&number.to_string(), RECOVERY_SUFFIX)
            .to_string()
    }

    /// Starts the invocation that checks the recovery record with this number.
    pub(super) fn recovery_invocation(&self, number: u32) -> ScriptInvocation {
        let mut invocation = ScriptInvocation::new(&CHECK_RECOVERY, 1);
        invocation.arg(self.recovery_record(number));
        invocation.arg(self.keep_tokens_millis);
        invocation
    }

    /// Starts an invocation with the Redis keys of the given locks, `record`, and the floors.
    fn declare_keys(
        &self,
        script: &'static Script,
        keys: &[&str],
        record: Option<&str>,
    ) -> ScriptInvocation {
        let has_floors = self.role == ServerRole::Standalone;
        let key_count = keys.len() * LOCK_SUFFIXES.len()
            + usize::from(record.is_some())
            + usize::from(has_floors);

        let mut invocation = ScriptInvocation::new(script, key_count);
        for key in keys {
            for suffix in LOCK_SUFFIXES {
                invocation.arg(self.redis_key(key, suffix));
            }
        }
        if let Some(record) = record {
            invocation.arg(record);
        }
        if has_floors {
            invocation.arg(self.redis_key(PROBE_KEY, FLOORS_SUFFIX));
        }

        invocation
    }

    /// Formats a *claim*, which describes an attempt to the scripts, without its leading
    /// `STATE` field (see `scripts/prelude.lua`).
    fn format_claim(&self, mode: LockMode, ttl: Ttl, hold: HoldId, owner: &Owner) -> impl Display {
        let mode = if mode == LockMode::Shared { 's' } else { 'x' };
        let ttl = ttl.as_millis();
        let channel = &self.channel;
        std::fmt::from_fn(move |f| write!(f, "{mode} {ttl} {hold} {channel} {owner}"))
    }

    /// Adds the arguments of an attempt: its claim, its queueing options, and the proposed token.
    fn add_attempt_args(
        &self,
        script: &mut ScriptInvocation,
        request: &AcquireRequest,
        proposed_token: Option<u64>,
    ) {
        let claim = self.format_claim(request.mode, request.ttl, request.hold, &request.owner);
        let state = u8::from(request.may_idle);
        script.arg(format_args!("{}{state} {claim}", self.claim_additions));

        let order = match request.order {
            QueueOrder::Fifo => "fifo",
            QueueOrder::Any => "any",
        };
        let delay = millis(request.lock_delay);
        match request.queue_entry {
            Some(entry) => {
                let (age, ttl, sequence) = (millis(entry.age), millis(entry.ttl), entry.sequence);
                if entry.accepts_handover {
                    script.arg(format_args!("{order} {delay} {age} {ttl} {sequence}"))
                } else {
                    script.arg(format_args!("{order} {delay} {age} {ttl}"))
                }
            }
            None => script.arg(format_args!("{order} {delay}")),
        };

        if let Some(proposed_token) = proposed_token {
            script.arg(proposed_token);
        }
    }

    pub(crate) async fn acquire(
        &self,
        connection: &RedisConnection,
        request: &AcquireRequest,
        proposed_token: Option<u64>,
    ) -> Result<AcquireResponse, BackendError> {
        let mut script = self.pausable_invocation(&ACQUIRE, &request.key, connection);
        self.add_attempt_args(&mut script, request, proposed_token);
        reply::decode(&connection.invoke(&script).await?, reply::parse_acquire)
    }

    pub(crate) async fn renew(
        &self,
        connection: &RedisConnection,
        request: &RenewRequest,
        proposed_token: Option<u64>,
    ) -> Result<RenewResponse, BackendError> {
        let requests = std::slice::from_ref(request);
        let mut renewed = self
            .renew_batch(connection, requests, proposed_token)
            .await?;
        renewed.pop().flatten().ok_or_else(reply::unexpected_reply)
    }

    /// Extends several holds with one command. In a cluster, their keys must share a hash slot.
    ///
    /// A response is `None` if that renewal failed. Retry it with [`ScriptClient::renew`] to get
    /// the error.
    pub(super) async fn renew_batch(
        &self,
        connection: &RedisConnection,
        requests: &[RenewRequest],
        proposed_token: Option<u64>,
    ) -> Result<Vec<Option<RenewResponse>>, BackendError> {
        let keys: Vec<&str> = requests
            .iter()
            .map(|request| request.key.as_str())
            .collect();
        let mut script = self.invocation(&RENEW, &keys);

        for request in requests {
            let claim = self.format_claim(request.mode, request.ttl, request.hold, &request.owner);
            let grant = self.grant_token(request.token);
            match (request.vacancy, proposed_token) {
                (Some(vacancy), _) => script.arg(format_args!(
                    "{grant} state{} {claim}",
                    vacant_state(vacancy)
                )),
                _ if request.ends_retention => script.arg(format_args!("{grant} use {claim}")),
                _ if !request.needs_new_token => script.arg(format_args!("{grant} {claim}")),
                (None, Some(proposed)) => script.arg(format_args!("{grant} {proposed} {claim}")),
                (None, None) => script.arg(format_args!("{grant} clock {claim}")),
            };
        }

        let value = connection.invoke(&script).await?;
        reply::decode(&value, |text| {
            let flags = requests.iter().zip(reply::parse_break_flags(text));
            for (request, _) in flags.filter(|(_, has_break_request)| *has_break_request) {
                let key = request.key.clone();
                self.events.send(BackendEvent::BreakRequested { key });
            }
            reply::parse_renewals(text, requests.len())
        })
    }

    /// Releases a hold, without trying [`ReleaseRequest::next`].
    pub(crate) async fn release(
        &self,
        connection: &RedisConnection,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        let next = None;
        self.release_and_acquire(connection, request, next, NO_PROPOSED_TOKEN)
            .await
    }

    /// Releases a hold, and tries the attempt `next`, if there is one, in the same step.
    pub(crate) async fn release_and_acquire(
        &self,
        connection: &RedisConnection,
        request: &ReleaseRequest,
        next: Option<&AcquireRequest>,
        proposed_token: Option<u64>,
    ) -> Result<ReleaseResponse, BackendError> {
        let mut script = self.pausable_invocation(&RELEASE, &request.key, connection);
        script.arg(request.hold);
        script.arg(self.grant_token(request.token));
        if let Some(next) = next {
            self.add_attempt_args(&mut script, next, proposed_token);
        }

        let value = connection.invoke(&script).await?;
        reply::decode(&value, |text| reply::parse_release(text, next.is_some()))
    }

    /// Releases a hold, but keeps its key closed for [`ReleaseRequest::remaining_min_hold`].
    pub(crate) async fn release_with_min_hold(
        &self,
        connection: &RedisConnection,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        let mut script = self.invocation(&RELEASE_WITH_MIN_HOLD, &[request.key.as_str()]);
        script
            .arg(request.hold)
            .arg(self.grant_token(request.token))
            .arg(millis(request.remaining_min_hold));

        let value = connection.invoke(&script).await?;
        let has_next = false;
        reply::decode(&value, |text| reply::parse_release(text, has_next))
    }

    /// Like [`Self::invocation`] for one lock, with its mark in place of the floors.
    fn mark_invocation(&self, script: &'static Script, key: &Key) -> ScriptInvocation {
        let mut invocation = ScriptInvocation::new(script, LOCK_SUFFIXES.len() + 1);
        for suffix in LOCK_SUFFIXES.into_iter().chain([MARK_SUFFIX]) {
            invocation.arg(self.redis_key(key.as_str(), suffix));
        }

        invocation.arg(self.keep_tokens_millis);
        invocation
    }

    pub(crate) async fn read_mark(
        &self,
        connection: &RedisConnection,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        let script = self.mark_invocation(&READ_MARK, key);
        let wanted = occurrence.map(OccurrenceDigest::of);
        mark::decode(&connection.invoke(&script).await?, wanted)
    }

    pub(crate) async fn change_mark(
        &self,
        connection: &RedisConnection,
        request: &MarkRequest,
    ) -> Result<MarkResponse, BackendError> {
        let mut script = self.mark_invocation(&CHANGE_MARK, &request.key);
        let grant = self.grant_token(request.token.millis());
        script.arg(request.hold).arg(grant).arg(request.token);
        script.arg(millis(TOMBSTONE_MARGIN));

        match &request.change {
            MarkChange::Add {
                occurrence,
                owner,
                keep,
            } => {
                script.arg(OccurrenceDigest::of(occurrence));
                script.arg(millis(*keep)).arg(MAX_OCCURRENCES);
                script.arg(owner).arg(occurrence);
            }
            MarkChange::ForgetOccurrence(occurrence) => {
                script.arg(OccurrenceDigest::of(occurrence));
            }
            MarkChange::Forget => {}
        }

        reply::decode(&connection.invoke(&script).await?, reply::parse_mark_change)
    }

    /// Undoes a grant that did not reach a majority, without waking any waiters.
    pub(crate) async fn undo_grant(
        &self,
        connection: &RedisConnection,
        request: &AcquireRequest,
    ) -> Result<(), BackendError> {
        let mut script = self.invocation(&UNDO_GRANT, &[request.key.as_str()]);
        connection.invoke(script.arg(request.hold)).await.map(drop)
    }

    /// Requests a token for a hold (see [`pawl_lock::quorum`]). Returns the token that
    /// the hold has afterwards, or `None` if the hold does not exist.
    pub(crate) async fn raise_token(
        &self,
        connection: &RedisConnection,
        (key, hold): (&Key, HoldId),
        requested_token: BackendToken,
    ) -> Result<Option<BackendToken>, BackendError> {
        let mut script = self.invocation(&RAISE_TOKEN, &[key.as_str()]);
        script.arg(hold).arg(requested_token);
        reply::decode(&connection.invoke(&script).await?, reply::parse_raise)
    }

    /// Copies a hold to a Redlock node for the rest of its ttl. Returns whether the node has it.
    pub(crate) async fn repair(
        &self,
        connection: &RedisConnection,
        hold: &ConfirmedHold,
        now: Instant,
    ) -> Result<bool, BackendError> {
        let state = hold.vacancy.map_or(u8::from(hold.may_idle), vacant_state);
        let claim = self.format_claim(hold.mode, hold.ttl, hold.id, &hold.owner);
        let expiry = hold.confirmed_at.saturating_add(hold.ttl.as_duration());

        let mut script = self.invocation(&REPAIR, &[hold.key.as_str()]);
        script.arg(format_args!("{}{state} {claim}", self.claim_additions));
        script.arg(hold.token);
        script.arg(millis(now.saturating_since(hold.granted_at)));
        script.arg(millis(expiry.saturating_since(now)));

        let token = reply::decode(&connection.invoke(&script).await?, reply::parse_raise)?;
        Ok(token.is_some())
    }

    pub(crate) async fn abandon(
        &self,
        connection: &RedisConnection,
        request: &AbandonRequest,
    ) -> Result<AbandonResponse, BackendError> {
        let mut script = self.pausable_invocation(&ABANDON, &request.key, connection);
        let lifetime = millis(request.ttl.as_duration() + TOMBSTONE_MARGIN);
        script.arg(request.hold).arg(lifetime);
        reply::decode(&connection.invoke(&script).await?, reply::parse_abandon)
    }

    pub(crate) async fn inspect(
        &self,
        connection: &RedisConnection,
        key: &Key,
    ) -> Result<KeyInspection, BackendError> {
        let script = self.pausable_invocation(&INSPECT, key, connection);
        reply::decode(&connection.invoke(&script).await?, reply::parse_inspection)
    }

    /// Runs every command that the scripts use, so that a missing permission is detected early.
    pub(crate) async fn probe(
        &self,
        connection: &RedisConnection,
    ) -> Result<ProbeReport, BackendError> {
        let mut script = self.invocation(&PROBE, &[PROBE_KEY]);
        script.arg(&self.channel);
        reply::decode(&connection.invoke(&script).await?, reply::parse_probe)
    }
}

/// Returns the `STATE` of a hold that only keeps its key closed (see `scripts/prelude.lua`).
const fn vacant_state(vacancy: Vacancy) -> u8 {
    match vacancy {
        Vacancy::LockDelay => 2,
        Vacancy::Reserved => 3,
    }
}

/// Converts a duration to milliseconds, capped at 100 years. Scripts add the result to the clock,
/// and the server rejects expiries that are too large.
fn millis(duration: Duration) -> u64 {
    const MAX_MILLIS: u64 = 100 * 365 * 24 * 3600 * 1000;
    u64::try_from(duration.as_millis()).map_or(MAX_MILLIS, |millis| millis.min(MAX_MILLIS))
}

#[cfg(test)]
mod tests {
    use pawl_lock::{Namespace, PolicyName};
    use proptest::prelude::*;

    use super::*;
    use crate::scope::tricky_key_pairs;

    proptest! {
        #[test]
        fn redis_key_names_of_different_locks_never_collide((one, other) in tricky_key_pairs()) {
            let team = Namespace::try_new("team").unwrap();
            let scope = Scope::for_policy(&team, &PolicyName::try_new("p").unwrap());
            let scripts = ScriptClient::new(&scope, 0, Duration::ZERO, ServerRole::Standalone);
            let names = |key| {
                [HEAD_SUFFIX, ENTRIES_SUFFIX, MARK_SUFFIX, FLOORS_SUFFIX, RECOVERY_SUFFIX]
                    .map(|suffix| scripts.redis_key(key, suffix).to_string())
            };

            let others = [names(other.as_str()), names(PROBE_KEY)].concat();
            prop_assert!(names(one.as_str()).iter().all(|name| !others.contains(name)));
        }
    }
}
