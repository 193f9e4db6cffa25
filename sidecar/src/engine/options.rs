//! The keys and options of an acquire, and their validation.

use std::time::Duration;

use pawl_lock::{
    Key, Occurrence, Owner, Ttl,
    lease::{LockMode, RenewMode},
    mark::DEFAULT_KEEP,
    permit::PermitCount,
};

use super::{EngineError, FieldError, backend::PolicyBackend};

/// The maximum number of keys in one acquire.
pub const MAX_KEYS: usize = 64;

/// The shortest `keep` that a caller may request.
const MIN_KEEP: Duration = Duration::from_millis(1);

/// The longest `keep` that a run with an occurrence may request. It covers a yearly job.
const MAX_KEEP: Duration = Duration::from_hours(400 * 24);

/// The longest `keep` of a run without an occurrence, in days. Each such run typically has a key of
/// its own, and only `keep` bounds the marks that they leave at the backend.
const MAX_KEEP_DAYS_WITHOUT_OCCURRENCE: u64 = 30;

/// The options of an acquire. Options that are not set take their defaults from the policy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AcquireOptions {
    /// The lease's ttl. Defaults to `lease.ttl`, and must be between the backend's minimum and
    /// `lease.maxTtl`.
    pub ttl: Option<Duration>,
    /// How long the caller may wait for all keys together. Zero makes the acquire a try-lock.
    /// Defaults to `acquire.wait`, and must not exceed `acquire.maxWait` unless `is_attached` is
    /// set.
    pub wait: Option<Duration>,
    /// Whether to refuse the caller as soon as the key is held or in its `minHold`, and to wait
    /// only for other reasons. This changes the default of `wait` to two ttls plus the lock delay.
    pub skips_if_held: bool,
    /// The owner's display name. Defaults to the sidecar's identity.
    pub owner: Option<Owner>,
    /// Whether the lease is exclusive or shared.
    pub mode: LockMode,
    /// Whether the sidecar or the owner renews the lease. Defaults to `lease.renew`.
    pub renew: Option<RenewMode>,
    /// The maximum lifetime of the lease, including renewals. If the policy sets `lease.maxHold`,
    /// that is both the default and the upper limit.
    pub max_hold: Option<Duration>,
    /// How long the key stays closed after the grant, even if the lease is released earlier. Only
    /// for exclusive leases. Defaults to `lease.minHold`, and must not exceed `lease.maxTtl`. The
    /// ttl is raised to at least this value, so that the key also stays closed if the sidecar dies.
    pub min_hold: Option<Duration>,
    /// If set, the key is the base key of a semaphore with this many permits, one of which is
    /// granted. Only for one key in exclusive mode, without `once`.
    pub permits: Option<PermitCount>,
    /// Setting this makes the acquire that of a `once` run.
    pub once: Option<OnceOptions>,
    /// Whether the caller keeps a stream open after the grant, which proves that the owner is
    /// alive. Such a lease is exempt from the idle limit (`lease.idle`), which ends a lease that no
    /// request has referred to for a while. The stream must therefore call
    /// [`super::Engine::release_with_delay`] when it closes.
    pub is_attached: bool,
}

/// The options that only the acquire of a `once` run has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OnceOptions {
    /// The name of the run. It is empty if the key itself names the run.
    pub occurrence: Occurrence,
    /// How long the occurrence counts as done after its success, if it stays among the key's last
    /// 256. With an occurrence, it is at most 400 days, and a century if it is not set. Without
    /// one, it must be set, and is at most 30 days.
    pub keep: Option<Duration>,
}

impl OnceOptions {
    /// Validates `keep`, and fills in its default.
    pub(super) fn resolve_keep(&self) -> Result<Duration, EngineError> {
        match self.keep {
            None if !self.occurrence.is_empty() => Ok(DEFAULT_KEEP),
            // The default exceeds the limit for a run without an occurrence, so it is required.
            keep => check_keep(&self.occurrence, keep.unwrap_or(DEFAULT_KEEP)),
        }
    }
}

/// Returns `keep` if it is within the limits for a run of this occurrence.
pub(super) fn check_keep(occurrence: &Occurrence, keep: Duration) -> Result<Duration, EngineError> {
    let max_days = MAX_KEEP_DAYS_WITHOUT_OCCURRENCE;
    if occurrence.is_empty() && keep > Duration::from_hours(max_days * 24) {
        return Err(EngineError::Invalid {
            field: "keep",
            problem: FieldError::KeepWithoutOccurrence { max_days },
        });
    }

    check_range("keep", keep, MIN_KEEP, MAX_KEEP)
}

/// The durations of an acquire, after the policy's defaults and limits have been applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AcquireDurations {
    pub(super) ttl: Ttl,
    pub(super) wait: Duration,
    pub(super) max_hold: Duration,
    pub(super) min_hold: Duration,
}

impl AcquireOptions {
    /// Validates the durations against the policy, and fills in the policy's defaults.
    pub(super) fn resolve_durations(
        &self,
        backend: &PolicyBackend,
    ) -> Result<AcquireDurations, EngineError> {
        let settings = backend.shared.settings.borrow();
        let ttl = self
            .ttl
            .map_or(Ok(settings.ttl), |ttl| check_ttl(ttl, backend))?;

        let max_hold = match self.max_hold {
            Some(requested) => check_max_hold(requested, backend)?,
            None => settings.max_hold,
        };

        let min_hold = match (self.mode, self.min_hold) {
            (LockMode::Exclusive, None) => settings.min_hold,
            (LockMode::Exclusive, Some(requested)) => check_policy_range(
                "minHold",
                requested,
                Duration::ZERO,
                ("lease.maxTtl", settings.max_ttl.as_duration()),
            )?,
            (LockMode::Shared, None) if self.once.is_none() => Duration::ZERO,
            (LockMode::Shared, _) => return Err(EngineError::NotExclusive),
        };

        // The ttl counts from the start of the call, and `minHold` from the grant. Without the
        // extra tenth, the hold would always have to be renewed before the grant is sent.
        let ttl = ttl.max(Ttl::nearest(min_hold + min_hold / 10).min(settings.max_ttl));

        // A streaming acquire may wait longer: its open connection bounds the wait, and a retry
        // would lose its position in the queue.
        let max_wait = if self.is_attached {
            Duration::MAX
        } else {
            settings.max_wait
        };
        let wait = match self.wait {
            Some(requested) => {
                let limit = ("acquire.maxWait", max_wait);
                check_policy_range("wait", requested, Duration::ZERO, limit)?
            }
            // A dead holder's key is free after one ttl and the lock delay. The second ttl covers
            // a dead waiter's turn, and the time until the next poll.
            None if self.skips_if_held => {
                (ttl.as_duration() * 2 + settings.slot_config.lock_delay).min(max_wait)
            }
            None => settings.wait,
        };

        Ok(AcquireDurations {
            ttl,
            wait,
            max_hold,
            min_hold,
        })
    }
}

/// The keys of an acquire. Either all of them are granted or none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AcquireKeys {
    /// A single key, stored without allocating a list.
    One(Key),
    /// Between one and [`MAX_KEYS`] distinct keys. They are acquired in bytewise order, so that two
    /// callers that list them in opposite orders cannot deadlock.
    Multiple(Vec<Key>),
}

impl From<Key> for AcquireKeys {
    fn from(key: Key) -> Self {
        Self::One(key)
    }
}

impl From<Vec<Key>> for AcquireKeys {
    fn from(keys: Vec<Key>) -> Self {
        Self::Multiple(keys)
    }
}

/// Validates a requested ttl against the policy's maximum and the backend's minimum. If the
/// policy's default ttl is below the backend's minimum, the default is the lower bound instead.
pub(super) fn check_ttl(ttl: Duration, backend: &PolicyBackend) -> Result<Ttl, EngineError> {
    let settings = backend.shared.settings.borrow();
    let backend_min = backend.client.profile.min_ttl.max(Ttl::MIN);
    let min_ttl = backend_min.min(settings.ttl).as_duration();

    let limit = ("lease.maxTtl", settings.max_ttl.as_duration());
    check_policy_range("ttl", ttl, min_ttl, limit).map(Ttl::nearest)
}

/// Like [`check_range`], for a maximum that the policy sets in its field `limit`.
fn check_policy_range(
    field: &'static str,
    value: Duration,
    min: Duration,
    (limit, max): (&'static str, Duration),
) -> Result<Duration, EngineError> {
    if value > max {
        let problem = FieldError::AbovePolicyLimit { max, limit };
        return Err(EngineError::Invalid { field, problem });
    }

    check_range(field, value, min, max)
}

/// Validates a requested `maxHold` against the policy's limit.
pub(super) fn check_max_hold(
    max_hold: Duration,
    backend: &PolicyBackend,
) -> Result<Duration, EngineError> {
    let limit = ("lease.maxHold", backend.shared.settings.borrow().max_hold);
    check_policy_range("maxHold", max_hold, Ttl::MIN.as_duration(), limit)
}

/// Returns `value` if it is within `min..=max`, and otherwise an error that names `field`.
pub(super) fn check_range(
    field: &'static str,
    value: Duration,
    min: Duration,
    max: Duration,
) -> Result<Duration, EngineError> {
    let problem = if value > max {
        FieldError::TooLong { max }
    } else if value < min {
        FieldError::TooShort { min }
    } else {
        return Ok(value);
    };

    Err(EngineError::Invalid { field, problem })
}

impl AcquireKeys {
    pub(super) fn as_slice(&self) -> &[Key] {
        match self {
            Self::One(key) => std::slice::from_ref(key),
            Self::Multiple(keys) => keys,
        }
    }

    /// Validates and sorts the keys. Returns the first key to acquire, and the remaining keys in
    /// reverse order, so that `pop` yields the next one.
    pub(super) fn into_first_and_remaining(self) -> Result<(Key, Vec<Key>), EngineError> {
        let invalid = |problem| EngineError::Invalid {
            field: "keys",
            problem,
        };

        let mut keys = match self {
            Self::One(key) => return Ok((key, Vec::new())),
            Self::Multiple(keys) => keys,
        };
        if keys.len() > MAX_KEYS {
            return Err(invalid(FieldError::TooMany { max: MAX_KEYS }));
        }

        keys.sort_unstable_by(|a, b| b.cmp(a));
        if keys.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(invalid(FieldError::Duplicate));
        }

        match keys.pop() {
            Some(first) => Ok((first, keys)),
            None => Err(invalid(FieldError::Empty)),
        }
    }
}
