//! Generates lock operations: which keys a worker acquires, and how it holds and releases them.

use std::time::Duration;

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};

use super::plan::BackendSetup;

/// The name of the policy without an idle timeout. Its leases can last until `maxHold`.
pub(super) const PLAIN_POLICY: &str = "plain";
/// The name of the policy with an idle timeout: its leases expire when no request has referred to
/// them for a second.
pub(super) const IDLE_POLICY: &str = "idle";
/// The `maxHold` of both policies, which limits the lifetime of every lease.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(8);

/// The interval between two occurrences of the job.
pub(super) const OCCURRENCE_INTERVAL: Duration = Duration::from_millis(700);

/// The largest number of permits of the semaphore. It is less than the number of its users.
const MAX_PERMITS: u64 = 3;

/// The kind of application that a worker simulates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WorkerRole {
    /// Contends for keys, in all supported ways.
    Contender,
    /// Holds long leases on a key that no other worker uses.
    LongHolder,
    /// Repeatedly sends try-locks for a key that only pollers use.
    Poller,
    /// Runs each occurrence of a job with `once`, as the job runners at the other sidecars do.
    JobRunner,
    /// Takes permits of a semaphore that only this role uses.
    PermitUser,
}

/// How a lock is acquired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AcquireMethod {
    /// With a single request.
    Plain,
    /// With an event stream that the lock is bound to.
    Stream,
    /// With a request that is retried with the same `Idempotency-Key`, as if the first response had
    /// been lost.
    Retried,
}

/// How a worker checks on a lease while it holds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeaseCheck {
    /// Sends a `GET` for the lease.
    Get,
    /// Renews the lease for the policy's ttl, which may be shorter than the lease's own ttl.
    Renew(Duration),
    /// Briefly subscribes to the lease's events, and sends a `GET` while the stream is open.
    Watch,
}

/// How a worker finishes with a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeaseEnding {
    /// The worker writes and then releases the lease.
    Release,
    /// The worker never releases the lease or refers to it again. It relies on the reported expiry,
    /// and writes after that has passed.
    Leak,
    /// The worker sleeps past the reported expiry, and then writes and releases.
    Oversleep,
}

/// How a lease without a stream is released.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReleaseMethod {
    /// Without waiting for the backend.
    Plain,
    /// With `?done=true`, which marks the run as done.
    Done,
}

impl ReleaseMethod {
    pub(super) const fn query(self) -> &'static str {
        match self {
            Self::Plain => "",
            Self::Done => "?done=true",
        }
    }
}

/// The parameters of one use of a lock, from the acquire to the release.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct LockOperation {
    pub(super) policy: &'static str,
    pub(super) keys: Vec<String>,
    pub(super) is_shared: bool,
    /// Whether this is the try-lock of a [`WorkerRole::Poller`].
    pub(super) is_poll: bool,
    pub(super) method: AcquireMethod,
    pub(super) check: Option<LeaseCheck>,
    /// How long the worker holds the lease.
    pub(super) hold_time: Duration,
    pub(super) ending: LeaseEnding,
    /// How long the acquire may wait.
    pub(super) max_wait: Duration,
    ttl: Option<Duration>,
    max_hold: Option<Duration>,
    /// Whether the worker renews the lease instead of the sidecar.
    pub(super) renews_manually: bool,
    /// The occurrence to run, if this is a `once` run.
    pub(super) occurrence: Option<String>,
    /// The number of permits, if the lease is one of them. The users of a semaphore disagree on it.
    pub(super) permits: Option<u64>,
    /// Whether somebody breaks the lease right after its grant, without telling the worker.
    pub(super) is_broken: bool,
    pub(super) release: ReleaseMethod,
}

impl LockOperation {
    /// Returns a try-lock whose lease is released after 10 ms.
    pub(super) fn try_lock(policy: &'static str, key: &str) -> Self {
        Self {
            policy,
            keys: vec![key.to_owned()],
            is_shared: false,
            is_poll: false,
            method: AcquireMethod::Plain,
            check: None,
            hold_time: Duration::from_millis(10),
            ending: LeaseEnding::Release,
            max_wait: Duration::ZERO,
            ttl: None,
            max_hold: None,
            renews_manually: false,
            occurrence: None,
            permits: None,
            is_broken: false,
            release: ReleaseMethod::Plain,
        }
    }

    /// Returns an operation that waits for a key on a stream, and holds it for `hold_time`.
    pub(super) fn on_stream(policy: &'static str, key: &str, hold_time: Duration) -> Self {
        Self {
            method: AcquireMethod::Stream,
            hold_time,
            max_wait: Duration::from_hours(1),
            ..Self::try_lock(policy, key)
        }
    }

    /// Generates an exclusive or shared operation that waits for `key`. Most of these leases are
    /// short, and the others outlast the `ttl`.
    pub(super) fn random_turn(
        rng: &mut StdRng,
        policy: &'static str,
        key: &str,
        ttl: Duration,
    ) -> Self {
        let ttls = if rng.random_bool(0.07) {
            1.1..2.0
        } else {
            0.0..0.05
        };
        let hold_time = ttl.mul_f64(rng.random_range(ttls));

        Self {
            is_shared: rng.random_bool(0.3),
            method: if rng.random() {
                AcquireMethod::Plain
            } else {
                AcquireMethod::Stream
            },
            check: Some(LeaseCheck::Get),
            hold_time,
            max_wait: ttl * rng.random_range(1..10),
            ..Self::try_lock(policy, key)
        }
    }

    /// Generates the next operation for a worker with the given role. `elapsed` is the time since
    /// the start of the round.
    pub(super) fn random(
        rng: &mut StdRng,
        backend: BackendSetup,
        role: WorkerRole,
        worker: u32,
        elapsed: Duration,
    ) -> Self {
        let try_lock = Self::try_lock(PLAIN_POLICY, "polled");

        match role {
            WorkerRole::Contender => Self::random_contended(rng, backend),
            WorkerRole::Poller => Self {
                is_poll: true,
                ..try_lock
            },
            WorkerRole::LongHolder => Self {
                keys: vec![format!("own/{worker}")],
                method: *[AcquireMethod::Plain, AcquireMethod::Stream]
                    .choose(rng)
                    .unwrap_or(&AcquireMethod::Plain),
                check: Some(LeaseCheck::Get),
                hold_time: Duration::from_millis(rng.random_range(3000..6000)),
                is_broken: rng.random_bool(0.2),
                max_wait: Duration::from_secs(5),
                ..try_lock
            },
            WorkerRole::PermitUser => Self {
                keys: vec!["pool".to_owned()],
                permits: Some(rng.random_range(2..=MAX_PERMITS)),
                is_broken: rng.random_bool(0.1),
                method: *[AcquireMethod::Plain, AcquireMethod::Stream]
                    .choose(rng)
                    .unwrap_or(&AcquireMethod::Plain),
                check: Some(LeaseCheck::Get),
                hold_time: Duration::from_millis(rng.random_range(200..2500)),
                max_wait: Duration::from_secs(rng.random_range(0..4)),
                ..try_lock
            },
            WorkerRole::JobRunner => Self {
                keys: vec!["job".to_owned()],
                hold_time: Duration::from_millis(rng.random_range(5..300)),
                max_wait: Duration::from_secs(3),
                occurrence: Some(format!(
                    "run-{}",
                    elapsed.as_millis() / OCCURRENCE_INTERVAL.as_millis()
                )),
                is_broken: rng.random_bool(0.1),
                // Some runs fail.
                release: if rng.random_bool(0.8) {
                    ReleaseMethod::Done
                } else {
                    ReleaseMethod::Plain
                },
                ..try_lock
            },
        }
    }

    /// Generates a random operation on one or two of the contended keys.
    fn random_contended(rng: &mut StdRng, backend: BackendSetup) -> Self {
        const KEYS: [&str; 8] = ["a", "b", "c", "d/1", "d/2", "e", "f", "g"];

        let policy = if rng.random_bool(0.2) {
            IDLE_POLICY
        } else {
            PLAIN_POLICY
        };
        let pool = if policy == IDLE_POLICY {
            &KEYS[..2]
        } else {
            &KEYS[..]
        };
        let count = if rng.random_bool(0.25) { 2 } else { 1 };
        let mut keys: Vec<_> = pool
            .sample(rng, count)
            .map(|key| format!("{policy}/{key}"))
            .collect();
        keys.sort();

        let renews_manually = policy == PLAIN_POLICY && rng.random_bool(0.5);
        let method = match rng.random_range(0..4) {
            0 if count == 1 => AcquireMethod::Stream,
            1 => AcquireMethod::Retried,
            _ => AcquireMethod::Plain,
        };
        let check = match rng.random_range(0..4) {
            0 => Some(LeaseCheck::Get),
            1 | 2 if renews_manually => Some(LeaseCheck::Renew(backend.ttl())),
            1 | 2 => Some(LeaseCheck::Watch),
            _ => None,
        };
        let ending = match rng.random_range(0..10) {
            0..2 => LeaseEnding::Leak,
            // A multi-key lease is leaked more often, so that `Fault::DeleteKey` finds one whose
            // holder will not notice the loss of a key.
            2..5 if count > 1 => LeaseEnding::Leak,
            2..5 if renews_manually => LeaseEnding::Oversleep,
            _ => LeaseEnding::Release,
        };

        Self {
            policy,
            keys,
            is_shared: rng.random_bool(0.2),
            is_poll: false,
            method,
            check,
            hold_time: Duration::from_millis(rng.random_range(5..400)),
            ending,
            max_wait: Duration::from_millis(rng.random_range(500..6000)),
            ttl: rng.random_bool(0.5).then(|| backend.max_ttl()),
            // Limits how long a leaked lease blocks its key, since the sidecar keeps renewing it.
            max_hold: (ending == LeaseEnding::Leak && !renews_manually).then(|| backend.max_ttl()),
            renews_manually,
            occurrence: None,
            permits: None,
            is_broken: rng.random_bool(0.1),
            release: ReleaseMethod::Plain,
        }
    }

    /// Returns whether the grant must have at least half of its ttl left. The exceptions are a
    /// replay, the idle limit, and `maxHold`, which counts from the first of several keys.
    pub(super) fn expects_fresh_grant(&self) -> bool {
        self.method != AcquireMethod::Retried && self.policy == PLAIN_POLICY && self.keys.len() == 1
    }

    /// Returns the path of the acquire request.
    pub(super) fn path(&self) -> String {
        match &self.keys[..] {
            [key] if self.occurrence.is_some() => format!("/v1/once/{}/{key}", self.policy),
            [key] => format!("/v1/locks/{}/{key}", self.policy),
            _ => format!("/v1/locks/{}", self.policy),
        }
    }

    /// Returns the JSON body of the acquire request.
    pub(super) fn body(&self) -> String {
        let format_millis = |duration: Duration| format!("{}ms", duration.as_millis());

        let mut body = json!({ "wait": format_millis(self.max_wait) });
        if self.keys.len() > 1 {
            body["keys"] = json!(self.keys);
        }
        if self.is_shared {
            body["mode"] = Value::from("shared");
        }
        if let Some(ttl) = self.ttl {
            body["ttl"] = format_millis(ttl).into();
        }
        if self.renews_manually {
            body["renew"] = "manual".into();
        }
        if let Some(max_hold) = self.max_hold {
            body["maxHold"] = format_millis(max_hold).into();
        }
        if let Some(permits) = self.permits {
            body["permits"] = permits.into();
        }
        if let Some(occurrence) = &self.occurrence {
            body["occurrence"] = occurrence.as_str().into();
        }

        body.to_string()
    }
}
