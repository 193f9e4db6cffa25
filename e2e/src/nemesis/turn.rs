//! Generates lock operations: which keys a worker acquires, and how it holds and releases them.

use std::time::Duration;

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};

use super::plan::Backend;

/// The name of the policy without an idle timeout. Its leases can last until `maxHold`.
pub(super) const PLAIN: &str = "plain";
/// The name of the policy whose leases expire when no request has referred to them for a second.
pub(super) const IDLE: &str = "idle";
/// The `maxHold` of both policies, which limits the lifetime of every lease.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(8);

/// The kind of application that a worker simulates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Contends for keys, in all supported ways.
    Rival,
    /// Holds long leases on a key that no other worker uses.
    Keeper,
    /// Repeatedly sends try-locks for a key that only pollers use.
    Poller,
}

/// How a lock is acquired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Way {
    /// With a single request.
    Plain,
    /// With an event stream that the lock is bound to.
    Stream,
    /// With a request that is retried with the same `Idempotency-Key`, as if the first response had
    /// been lost.
    Repeated,
}

/// How a worker checks on a lease while it holds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Visit {
    /// Sends a `GET` for the lease.
    Look,
    /// Renews the lease for the policy's ttl, which may be shorter than the lease's own ttl.
    Renew,
    /// Briefly subscribes to the lease's events, and sends a `GET` while the stream is open.
    Watch,
}

/// How a worker finishes with a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    /// The worker writes and then releases the lease.
    Release,
    /// The worker never releases the lease or refers to it again. It relies on the reported expiry,
    /// and writes after that has passed.
    Leave,
    /// The worker sleeps past the reported expiry, and then writes and releases.
    Oversleep,
}

/// The parameters of one use of a lock, from the acquire to the release.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Turn {
    pub(super) policy: &'static str,
    pub(super) keys: Vec<String>,
    pub(super) is_shared: bool,
    pub(super) way: Way,
    pub(super) visit: Option<Visit>,
    /// How long the worker holds the lease.
    pub(super) hold: Duration,
    pub(super) ending: Ending,
    /// How long the acquire may wait.
    pub(super) wait: Duration,
    ttl: Option<Duration>,
    max_hold: Option<Duration>,
    /// Whether the worker renews the lease instead of the sidecar.
    pub(super) is_manual: bool,
}

impl Turn {
    /// Generates the next operation for a worker with the given role.
    pub(super) fn draw(dice: &mut StdRng, backend: Backend, role: Role, worker: u32) -> Self {
        let simple = Self {
            policy: PLAIN,
            keys: vec!["polled".to_owned()],
            is_shared: false,
            way: Way::Plain,
            visit: None,
            hold: Duration::from_millis(10),
            ending: Ending::Release,
            wait: Duration::ZERO,
            ttl: None,
            max_hold: None,
            is_manual: false,
        };

        match role {
            Role::Rival => Self::rival(dice, backend),
            Role::Poller => simple,
            Role::Keeper => Self {
                keys: vec![format!("own/{worker}")],
                way: *[Way::Plain, Way::Stream]
                    .choose(dice)
                    .unwrap_or(&Way::Plain),
                visit: Some(Visit::Look),
                hold: Duration::from_millis(dice.random_range(3000..6000)),
                wait: Duration::from_secs(5),
                ..simple
            },
        }
    }

    /// Generates a random operation on one or two of the contended keys.
    fn rival(dice: &mut StdRng, backend: Backend) -> Self {
        const KEYS: [&str; 8] = ["a", "b", "c", "d/1", "d/2", "e", "f", "g"];

        let policy = if dice.random_bool(0.2) { IDLE } else { PLAIN };
        let pool = if policy == IDLE {
            &KEYS[..2]
        } else {
            &KEYS[..]
        };
        let count = if dice.random_bool(0.25) { 2 } else { 1 };
        let mut keys: Vec<_> = pool
            .sample(dice, count)
            .map(|key| format!("{policy}/{key}"))
            .collect();
        keys.sort();

        let is_manual = policy == PLAIN && dice.random_bool(0.5);
        let way = match dice.random_range(0..4) {
            0 if count == 1 => Way::Stream,
            1 => Way::Repeated,
            _ => Way::Plain,
        };
        let visit = match dice.random_range(0..4) {
            0 => Some(Visit::Look),
            1 | 2 if is_manual => Some(Visit::Renew),
            1 | 2 => Some(Visit::Watch),
            _ => None,
        };
        let ending = match dice.random_range(0..10) {
            0..2 => Ending::Leave,
            // A multi-key lease is leaked more often, so that `Fault::DeleteKey` finds one whose
            // holder will not notice the loss of a key.
            2..5 if count > 1 => Ending::Leave,
            2..5 if is_manual => Ending::Oversleep,
            _ => Ending::Release,
        };

        Self {
            policy,
            keys,
            is_shared: dice.random_bool(0.2),
            way,
            visit,
            hold: Duration::from_millis(dice.random_range(5..400)),
            ending,
            wait: Duration::from_millis(dice.random_range(500..6000)),
            ttl: dice.random_bool(0.5).then(|| backend.max_ttl()),
            // Limits how long a leaked lease blocks its key, since the sidecar keeps renewing it.
            max_hold: (ending == Ending::Leave && !is_manual).then(|| backend.max_ttl()),
            is_manual,
        }
    }

    /// Returns the path of the acquire request.
    pub(super) fn path(&self) -> String {
        match &self.keys[..] {
            [key] => format!("/v1/locks/{}/{key}", self.policy),
            _ => format!("/v1/locks/{}", self.policy),
        }
    }

    /// Returns the JSON body of the acquire request.
    pub(super) fn body(&self) -> String {
        let text = |time: Duration| format!("{}ms", time.as_millis());

        let mut body = json!({ "wait": text(self.wait) });
        if self.keys.len() > 1 {
            body["keys"] = json!(self.keys);
        }
        if self.is_shared {
            body["mode"] = Value::from("shared");
        }
        if let Some(ttl) = self.ttl {
            body["ttl"] = text(ttl).into();
        }
        if self.is_manual {
            body["renew"] = "manual".into();
        }
        if let Some(max_hold) = self.max_hold {
            body["maxHold"] = text(max_hold).into();
        }

        body.to_string()
    }
}
