//! The options of an acquire.

use std::time::Duration;

use pawl_lock::{
    Key, Owner, Ttl,
    lease::{Mode, Renew},
};

use super::{EngineError, Field, FieldProblem, settings::Settings};

/// The most keys that one acquire may name.
pub const MAX_KEYS: usize = 64;

/// The options of an acquire. The policy decides about those that are not set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Time to live; default `lease.ttl`, at least the backend's shortest, at most `lease.maxTtl`.
    pub ttl: Option<Duration>,
    /// How long it may queue; default `acquire.wait`, at most `acquire.maxWait`. Zero is a try. The time is for all
    /// keys together.
    pub wait: Option<Duration>,
    /// The owner's display name; default the sidecar's identity.
    pub owner: Option<Owner>,
    /// Exclusive or shared.
    pub mode: Mode,
    /// The side that renews the lease; default `lease.renew`.
    pub renew: Option<Renew>,
    /// The hard cap on the lease's life; default and most `lease.maxHold`, if the policy has one.
    pub max_hold: Option<Duration>,
    /// Whether the caller's open stream shows the owner's life from the grant on. Such a lease has no idle limit, so
    /// the stream must release it when it ends ([`super::Engine::give_up`]).
    pub attached: bool,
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

/// The numbers of an [`Options`], within the policy's bounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Checked {
    pub(super) ttl: Ttl,
    pub(super) wait: Duration,
    pub(super) renew: Renew,
    pub(super) max_hold: Duration,
}

impl Options {
    /// Sets the defaults of the policy, and checks the rest against its bounds. `floor` is the backend's shortest ttl.
    pub(super) fn check(&self, settings: &Settings, floor: Ttl) -> Result<Checked, EngineError> {
        let invalid = |field| move |problem| EngineError::Invalid { field, problem };
        let ttl = match self.ttl {
            Some(ttl) => check_ttl(ttl, settings, floor).map_err(invalid(Field::Ttl))?,
            None => settings.ttl,
        };
        let wait = self.wait.unwrap_or(settings.wait);
        if wait > settings.max_wait {
            let most = settings.max_wait;
            return Err(invalid(Field::Wait)(FieldProblem::TooLong { most }));
        }
        let max_hold = match self.max_hold {
            None => settings.max_hold,
            Some(most) if most > settings.max_hold => {
                let most = settings.max_hold;
                return Err(invalid(Field::MaxHold)(FieldProblem::TooLong { most }));
            }
            Some(most) if most < Ttl::MIN.as_duration() => {
                let least = Ttl::MIN.as_duration();
                return Err(invalid(Field::MaxHold)(FieldProblem::TooShort { least }));
            }
            Some(most) => most,
        };
        Ok(Checked {
            ttl,
            wait,
            renew: self.renew.unwrap_or(settings.renew),
            max_hold,
        })
    }
}

/// Checks a ttl of a caller against the policy's bounds and the backend's floor.
pub(super) fn check_ttl(
    ttl: Duration,
    settings: &Settings,
    floor: Ttl,
) -> Result<Ttl, FieldProblem> {
    let least = floor.max(Ttl::MIN).min(settings.ttl).as_duration();
    let most = settings.max_ttl.as_duration();
    if ttl > most {
        return Err(FieldProblem::TooLong { most });
    }
    match Ttl::try_new(ttl) {
        Ok(ttl) if ttl.as_duration() >= least => Ok(ttl),
        _ => Err(FieldProblem::TooShort { least }),
    }
}

impl Keys {
    /// The keys in the order in which they are taken, in reverse: the first one apart, the next one last.
    pub(super) fn in_reverse(self) -> Result<(Key, Vec<Key>), EngineError> {
        let invalid = |problem| EngineError::Invalid {
            field: Field::Keys,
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
