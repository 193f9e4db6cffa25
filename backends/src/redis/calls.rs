//! Translates each backend call into one script invocation.

use std::{fmt::Display, time::Duration};

use pawl_lock::{
    BackendError, BackendToken, FencingToken, HoldId, Key, Owner, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, FenceResult,
        KeyInspection, Mark, NewMark, QueueEntry, ReleaseRequest, ReleaseResponse, RenewRequest,
        RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};

use super::{
    TOMBSTONE,
    connection::{Connection, Invocation},
    reply::{self, Probed},
    scripts::{
        ABANDON, ACQUIRE, FENCE, INSPECT, MARK, PROBE, RAISE, RELEASE, RENEW, REST, Script,
        TAKE_BACK,
    },
    slot,
};
use crate::Scope;

/// How long a fence is kept after its last use.
const FENCE_MEMORY: Duration = Duration::from_hours(30 * 24);

/// The suffixes of a lock's head and entries, which the scripts receive as `KEYS`.
const SUFFIXES: [&str; 2] = ["", ":e"];
const FENCE_SUFFIX: &str = ":f";
const MARK_SUFFIX: &str = ":d";

/// The key that the probe script uses. No real lock has an empty key.
pub(super) const PROBE_KEY: &str = "";

/// Builds and sends the script invocations for one scope.
pub(crate) struct Calls {
    /// The part of every Redis key name that precedes the lock's key.
    prefix: String,
    /// The suffix of this sidecar's channel: its id in hexadecimal.
    channel: String,
    /// How long a head is kept after its last use, in milliseconds.
    remember: u64,
}

/// How a server takes part in granting locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Server {
    /// The server decides on its own.
    Alone,
    /// The server is one Redlock node. Its keys have a different prefix, so that `redis` and
    /// `redlock` policies can share a server.
    Node,
}

/// Returns the channel on which scripts publish hints for a sidecar.
pub(crate) fn channel(process: u64) -> String {
    format!("pawl:ch:{process:016x}")
}

impl Calls {
    pub(crate) fn new(scope: &Scope, process: u64, remember: Duration, server: Server) -> Self {
        Self {
            prefix: match server {
                Server::Alone => format!("pawl:{{{scope}|"),
                Server::Node => format!("pawl:redlock:{{{scope}|"),
            },
            channel: format!("{process:016x}"),
            remember: millis(remember),
        }
    }

    /// Formats the name of one of a lock's Redis keys.
    ///
    /// The server treats names as bytes, so nothing is escaped. The last closing brace ends the
    /// lock's key, and the hash tag is the same for all suffixes.
    fn name(&self, key: &str, suffix: &str) -> impl Display {
        std::fmt::from_fn(move |f| write!(f, "{}{key}}}{suffix}", self.prefix))
    }

    /// Returns the cluster hash slot that contains all Redis keys of a lock.
    pub(super) fn slot(&self, key: &str) -> u16 {
        slot::of(&self.name(key, "").to_string())
    }

    /// Starts an invocation with the Redis keys of the given locks, and with the first argument
    /// that all lock scripts take.
    fn on(&self, script: &'static Script, keys: &[&str]) -> Invocation {
        let mut invocation = Invocation::new(script, keys.len() * SUFFIXES.len());
        for key in keys {
            for suffix in SUFFIXES {
                invocation.arg(self.name(key, suffix));
            }
        }

        invocation.arg(self.remember);
        invocation
    }

    /// Formats a claim without its `IDLE` field (see `scripts/prelude.lua`).
    fn claim(&self, mode: LockMode, ttl: Ttl, hold: HoldId, owner: &Owner) -> impl Display {
        let mode = if mode == LockMode::Shared { 's' } else { 'x' };
        let ttl = ttl.as_millis();
        let channel = &self.channel;
        std::fmt::from_fn(move |f| write!(f, "{mode} {ttl} {hold} {channel} {owner}"))
    }

    /// Adds the arguments of an attempt: its claim, its queueing options, and the proposed token.
    fn attempt(&self, script: &mut Invocation, request: &AcquireRequest, proposed: Option<u64>) {
        let claim = self.claim(request.mode, request.ttl, request.hold, &request.owner);
        script.arg(format_args!("{} {claim}", u8::from(request.may_idle)));

        let order = match request.order {
            QueueOrder::Fifo => "fifo",
            QueueOrder::Any => "any",
        };
        let delay = millis(request.lock_delay);
        match request.queue_entry {
            Some(QueueEntry { age, ttl, sequence }) => {
                let age = millis(age);
                let ttl = millis(ttl);
                script.arg(format_args!("{order} {delay} {age} {ttl} {sequence}"))
            }
            None => script.arg(format_args!("{order} {delay}")),
        };

        if let Some(proposed) = proposed {
            script.arg(proposed);
        }
    }

    pub(crate) async fn acquire(
        &self,
        connection: &Connection,
        request: &AcquireRequest,
        proposed: Option<u64>,
    ) -> Result<AcquireResponse, BackendError> {
        let mut script = self.on(&ACQUIRE, &[request.key.as_str()]);
        self.attempt(&mut script, request, proposed);
        reply::read(&connection.invoke(&script).await?, reply::acquired)
    }

    pub(crate) async fn renew(
        &self,
        connection: &Connection,
        request: &RenewRequest,
        proposed: Option<u64>,
    ) -> Result<RenewResponse, BackendError> {
        let requests = std::slice::from_ref(request);
        let mut renewed = self.renew_all(connection, requests, proposed).await?;
        renewed.pop().flatten().ok_or_else(reply::not_understood)
    }

    /// Extends several holds with one command. In a cluster, their keys must share a hash slot.
    ///
    /// A response is `None` if that renewal failed. Retry it with [`ScriptClient::renew`] to get
    /// the error.
    pub(super) async fn renew_all(
        &self,
        connection: &Connection,
        requests: &[RenewRequest],
        proposed: Option<u64>,
    ) -> Result<Vec<Option<RenewResponse>>, BackendError> {
        let keys: Vec<&str> = requests
            .iter()
            .map(|request| request.key.as_str())
            .collect();
        let mut script = self.on(&RENEW, &keys);

        for request in requests {
            let claim = self.claim(request.mode, request.ttl, request.hold, &request.owner);
            match proposed {
                _ if !request.needs_new_token => script.arg(claim),
                Some(proposed) => script.arg(format_args!("{proposed} {claim}")),
                None => script.arg(format_args!("clock {claim}")),
            };
        }

        let answer = connection.invoke(&script).await?;
        reply::read(&answer, |text| reply::renewed(text, requests.len()))
    }

    /// Releases a hold, and tries the attempt `next` in the same step.
    pub(crate) async fn release(
        &self,
        connection: &Connection,
        (key, hold): (&Key, HoldId),
        next: Option<&AcquireRequest>,
        proposed: Option<u64>,
    ) -> Result<ReleaseResponse, BackendError> {
        let mut script = self.on(&RELEASE, &[key.as_str()]);
        script.arg(hold);
        if let Some(next) = next {
            self.attempt(&mut script, next, proposed);
        }

        let answer = connection.invoke(&script).await?;
        reply::read(&answer, |text| reply::released(text, next.is_some()))
    }

    /// Releases a hold, but keeps its key closed for [`ReleaseRequest::remaining_min_hold`].
    pub(crate) async fn rest(
        &self,
        connection: &Connection,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        let mut script = self.on(&REST, &[request.key.as_str()]);
        script
            .arg(request.hold)
            .arg(millis(request.remaining_min_hold));

        let answer = connection.invoke(&script).await?;
        reply::read(&answer, |text| reply::released(text, false))
    }

    pub(crate) async fn mark(
        &self,
        connection: &Connection,
        key: &Key,
        new: Option<NewMark>,
    ) -> Result<Option<Mark>, BackendError> {
        let mut script = Invocation::new(&MARK, SUFFIXES.len() + 1);
        for suffix in SUFFIXES.into_iter().chain([MARK_SUFFIX]) {
            script.arg(self.name(key.as_str(), suffix));
        }

        script.arg(self.remember);
        if let Some(NewMark { hold, token, keep }) = new {
            script.arg(hold).arg(token).arg(millis(keep));
        }

        reply::read(&connection.invoke(&script).await?, reply::marked)
    }

    /// Undoes a grant that did not reach a majority, without waking any waiters.
    pub(crate) async fn take_back(
        &self,
        connection: &Connection,
        request: &AcquireRequest,
    ) -> Result<(), BackendError> {
        let mut script = self.on(&TAKE_BACK, &[request.key.as_str()]);
        connection.invoke(script.arg(request.hold)).await.map(drop)
    }

    /// Requests a token for a hold (see [`pawl_lock::quorum::raise`]). Returns the token that the
    /// hold has afterwards, or `None` if the hold does not exist.
    pub(crate) async fn raise(
        &self,
        connection: &Connection,
        (key, hold): (&Key, HoldId),
        wanted: BackendToken,
    ) -> Result<Option<BackendToken>, BackendError> {
        let mut script = self.on(&RAISE, &[key.as_str()]);
        script.arg(hold).arg(wanted);
        reply::read(&connection.invoke(&script).await?, reply::raised)
    }

    pub(crate) async fn abandon(
        &self,
        connection: &Connection,
        request: &AbandonRequest,
    ) -> Result<AbandonResponse, BackendError> {
        let mut script = self.on(&ABANDON, &[request.key.as_str()]);
        let lifetime = millis(request.ttl.as_duration() + TOMBSTONE);
        script.arg(request.hold).arg(lifetime);
        reply::read(&connection.invoke(&script).await?, reply::abandoned)
    }

    pub(crate) async fn inspect(
        &self,
        connection: &Connection,
        key: &Key,
    ) -> Result<KeyInspection, BackendError> {
        let script = self.on(&INSPECT, &[key.as_str()]);
        reply::read(&connection.invoke(&script).await?, reply::inspected)
    }

    pub(crate) async fn fence(
        &self,
        connection: &Connection,
        key: &Key,
        token: FencingToken,
    ) -> Result<FenceResult, BackendError> {
        let mut script = Invocation::new(&FENCE, 1);
        script.arg(self.name(key.as_str(), FENCE_SUFFIX));
        script.arg(millis(FENCE_MEMORY)).arg(token);
        reply::read(&connection.invoke(&script).await?, reply::fenced)
    }

    /// Runs every command that the scripts use, so that a missing permission is detected early.
    pub(crate) async fn probe(&self, connection: &Connection) -> Result<Probed, BackendError> {
        let mut script = self.on(&PROBE, &[PROBE_KEY]);
        script.arg(&self.channel);
        reply::read(&connection.invoke(&script).await?, reply::probed)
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
    use crate::scope::odd_keys;

    proptest! {
        #[test]
        fn redis_key_names_of_different_locks_never_collide((one, other) in odd_keys()) {
            let team = Namespace::try_new("team").unwrap();
            let scope = Scope::of(&team, &PolicyName::try_new("p").unwrap());
            let calls = Calls::new(&scope, 0, Duration::ZERO, Server::Alone);
            let names = |key| {
                ["", SUFFIXES[1], FENCE_SUFFIX, MARK_SUFFIX]
                    .map(|suffix| calls.name(key, suffix).to_string())
            };

            let others = [names(other.as_str()), names(PROBE_KEY)].concat();
            prop_assert!(names(one.as_str()).iter().all(|name| !others.contains(name)));
        }
    }
}
