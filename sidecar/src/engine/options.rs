//! The options of an acquire.

use std::time::Duration;

use pawl_lock::{
    Key, Owner, Ttl,
    lease::{LockMode, RenewMode},
};

use super::{EngineError, FieldProblem, state::policy_backend::PolicyBackend};

/// The most keys that one acquire may name.
pub const MAX_KEYS: usize = 64;

/// The options of an acquire. The policy decides about those that are not set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AcquireOptions {
    /// Time to live; default `lease.ttl`, at least the backend's shortest, at most `lease.maxTtl`.
    pub ttl: Option<Duration>,
    /// How long it may queue; default `acquire.wait`, at most `acquire.maxWait` unless it is `attached`. Zero is a try.
    /// The time is for all keys together.
    pub wait: Option<Duration>,
    /// The owner's display name; default the sidecar's identity.
    pub owner: Option<Owner>,
    /// Exclusive or shared.
    pub mode: LockMode,
    /// The side that renews the lease; default `lease.renew`.
    pub renew: Option<RenewMode>,
    /// The hard cap on the lease's life; default and most `lease.maxHold`, if the policy has one.
    pub max_hold: Option<Duration>,
    /// How long after the grant the key stays closed, also after a release; default `lease.minHold`, at most `lease.maxTtl`. It
    /// raises the ttl, so that the key also stays closed if the sidecar dies.
    pub min_hold: Option<Duration>,
    /// Set if the key names a run that must happen once: how long its mark counts, from a second to 30 days.
    pub keep: Option<Duration>,
    /// Whether the caller's open stream shows the owner's life from the grant on. Such a lease has no idle limit, so
    /// the stream must release it when it ends ([`super::Engine::give_up`]).
    pub attached: bool,
}

/// The times of an acquire, within the bounds of its policy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub(super) ttl: Ttl,
    pub(super) wait: Duration,
    pub(super) max_hold: Duration,
    pub(super) min_hold: Duration,
}

impl AcquireOptions {
    /// Checks the options against the policy, and fills in its defaults.
    pub(super) fn times(&self, service: &PolicyBackend) -> Result<Times, EngineError> {
        let settings = service.settings.borrow();
        let ttl = self
            .ttl
            .map_or(Ok(settings.ttl), |ttl| check_ttl(ttl, service))?;
        let wait = self.wait.unwrap_or(settings.wait);
        // The open connection limits the wait of a stream, and asking again would lose the place.
        if !self.attached {
            within("wait", wait, Duration::ZERO, settings.max_wait)?;
        }
        let max_hold = match self.max_hold {
            Some(cap) => within("maxHold", cap, Ttl::MIN.as_duration(), settings.max_hold)?,
            None => settings.max_hold,
        };
        let min_hold = match (self.mode, self.min_hold) {
            (LockMode::Exclusive, None) => settings.min_hold,
            (LockMode::Exclusive, Some(time)) => within(
                "minHold",
                time,
                Duration::ZERO,
                settings.max_ttl.as_duration(),
            )?,
            (LockMode::Shared, None) if self.keep.is_none() => Duration::ZERO,
            (LockMode::Shared, _) => return Err(EngineError::NotExclusive),
        };
        Ok(Times {
            ttl: ttl.max(Ttl::nearest(min_hold)),
            wait,
            max_hold,
            min_hold,
        })
    }
}

/// The keys of an acquire: one, or several that are taken all or none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Keys {
    /// One key, without an allocation.
    One(Key),
    /// One to [`MAX_KEYS`] different keys. They are taken in the order of their bytes, so that two callers that name
    /// them in opposite orders cannot wait for each other.
    Several(Vec<Key>),
}

impl From<Key> for Keys {
    fn from(key: Key) -> Self {
        Self::One(key)
    }
}

impl From<Vec<Key>> for Keys {
    fn from(keys: Vec<Key>) -> Self {
        Self::Several(keys)
    }
}

/// Checks a ttl of a caller against the policy's bounds and the backend's shortest ttl.
pub(super) fn check_ttl(ttl: Duration, service: &PolicyBackend) -> Result<Ttl, EngineError> {
    let settings = service.settings.borrow();
    let floor = service.backend.profile.min_ttl.max(Ttl::MIN);
    let least = floor.min(settings.ttl).as_duration();
    let ttl = within("ttl", ttl, least, settings.max_ttl.as_duration())?;
    Ok(Ttl::nearest(ttl))
}

/// Checks that the time in a field lies within its bounds.
pub(super) fn within(
    field: &'static str,
    time: Duration,
    least: Duration,
    most: Duration,
) -> Result<Duration, EngineError> {
    let problem = if time > most {
        FieldProblem::TooLong { most }
    } else if time < least {
        FieldProblem::TooShort { least }
    } else {
        return Ok(time);
    };
    Err(EngineError::Invalid { field, problem })
}

impl Keys {
    /// The keys in the order in which they are taken, in reverse: the first one apart, the next one last.
    pub(super) fn in_reverse(self) -> Result<(Key, Vec<Key>), EngineError> {
        let invalid = |problem| EngineError::Invalid {
            field: "keys",
            problem,
        };
        let mut keys = match self {
            Self::One(key) => return Ok((key, Vec::new())),
            Self::Several(keys) => keys,
        };
        if keys.len() > MAX_KEYS {
            return Err(invalid(FieldProblem::TooMany { most: MAX_KEYS }));
        }
        keys.sort_unstable_by(|a, b| b.cmp(a));
        if keys.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(invalid(FieldProblem::Duplicate));
        }
        match keys.pop() {
            Some(first) => Ok((first, keys)),
            None => Err(invalid(FieldProblem::Empty)),
        }
    }
}
