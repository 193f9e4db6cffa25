//! The keys of a lease, each with its place in a slot.

use pawl_lock::{FencingToken, Key, LeaseRef};

use crate::engine::{KeyGrant, SlotId};

/// One key of a lease.
#[derive(Clone, Debug)]
pub(crate) struct LeasedKey {
    pub(crate) slot: SlotId,
    /// The id of the lease within that slot.
    pub(crate) lease: LeaseRef,
    pub(crate) key: Key,
    pub(crate) token: FencingToken,
}

/// The keys of a lease, sorted bytewise.
#[derive(Debug)]
pub(crate) enum LeasedKeys {
    One(LeasedKey),
    /// Never empty.
    Multiple(Box<[LeasedKey]>),
}

impl LeasedKeys {
    pub(crate) fn as_slice(&self) -> &[LeasedKey] {
        match self {
            Self::One(leased) => std::slice::from_ref(leased),
            Self::Multiple(keys) => keys,
        }
    }

    /// Returns the slot of each key, together with the id of the lease within that slot.
    pub(crate) fn ids(&self) -> Vec<(SlotId, LeaseRef)> {
        let keys = self.as_slice().iter();
        keys.map(|leased| (leased.slot, leased.lease)).collect()
    }

    pub(crate) fn grants(&self) -> Vec<KeyGrant> {
        let grant = |leased: &LeasedKey| KeyGrant {
            key: leased.key.clone(),
            token: leased.token,
        };
        self.as_slice().iter().map(grant).collect()
    }
}
