//! Read-only views of keys and policies. They never contain a lease id, because that is a secret.

use std::time::Duration;

use pawl_lock::{
    BackendToken, FencingToken, Key, Owner, PolicyName,
    backend::{BusyReason, Holder},
    lease::LockMode,
};

/// The holders and waiters of a key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyInfo {
    /// The current holders. There can be more than one only in shared mode.
    pub holders: Vec<HolderInfo>,
    /// The number of holders, including the local ones beyond [`super::MAX_LISTED`].
    pub holder_count: usize,
    /// The number of waiters. If this sidecar holds the key, these are its local callers. Otherwise
    /// they are the sidecars in the backend's queue.
    pub waiters: u32,
    /// The number of callers that wait at this sidecar.
    pub local_waiters: u32,
    /// Whether a lease of this sidecar holds the key. If not, the view comes from the backend and
    /// is suitable for display only.
    pub is_local: bool,
    /// Whether the view is certain. It is not if another sidecar holds the key and may only be
    /// retaining it, without a lease.
    pub is_certain: bool,
    /// Why an exclusive try-lock would be refused, or `None` if it would be granted.
    pub reason: Option<BusyReason>,
}

impl KeyInfo {
    /// Appends the holders at other sidecars that share the key with the local ones. Any other
    /// holder is from before the local grant.
    pub(crate) fn add_sharers(&mut self, others: Vec<Holder>) {
        if self.holders.iter().any(|it| it.mode != LockMode::Shared) {
            return;
        }

        for sharer in others.into_iter().filter(|it| it.mode == LockMode::Shared) {
            // The hold's token need not be its owner's, unlike those of the local leases.
            self.holders.push(HolderInfo {
                token: None,
                ..sharer.into()
            });
            self.holder_count += 1;
        }
    }
}

/// One holder of a key, at this sidecar or another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HolderInfo {
    /// The holder's display name.
    pub owner: Owner,
    /// The pod or host of the holder's sidecar, unless that sidecar is too old to store it.
    pub host: Option<Owner>,
    /// Whether the key is held exclusively or shared.
    pub mode: LockMode,
    /// The holder's fencing token. For a hold of another sidecar, this is the token of the hold's
    /// first lease, and later leases have larger ones.
    pub token: Option<FencingToken>,
    /// How long the holder has held the key, if known.
    pub held_for: Option<Duration>,
    /// The time until the holder loses the key unless it renews, if known.
    pub expires_in: Option<Duration>,
}

impl HolderInfo {
    /// Names the owner and its host, unless that is the owner's name too.
    pub fn name(&self) -> String {
        match self.host.as_ref().filter(|host| **host != self.owner) {
            Some(host) => format!("{} on {host}", self.owner),
            None => self.owner.to_string(),
        }
    }
}

impl From<Holder> for HolderInfo {
    fn from(holder: Holder) -> Self {
        Self {
            owner: holder.owner,
            host: holder.host,
            mode: holder.mode,
            token: holder.token.map(BackendToken::first),
            held_for: holder.held_for,
            expires_in: holder.expires_in,
        }
    }
}

/// The leases, keys and waiters that this sidecar has under one policy. Each list has at most
/// [`super::MAX_LISTED`] entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyView {
    /// The name of the policy.
    pub name: PolicyName,
    /// The backend's name, such as `redis`.
    pub backend: &'static str,
    /// The name of this sidecar's pod or host.
    pub host: Owner,
    /// The active leases, oldest first. A multi-key lease has one entry for each key.
    pub leases: Vec<LeaseSummary>,
    /// The total number of lease entries, including those that are not listed.
    pub lease_count: u64,
    /// The keys that this sidecar holds or waits for, those with the most waiters first.
    pub keys: Vec<KeySummary>,
    /// The total number of keys, including those that are not listed.
    pub key_count: u64,
    /// The waiting callers, oldest first.
    pub waiters: Vec<WaiterSummary>,
    /// The total number of waiting callers, including those that are not listed.
    pub waiter_count: u64,
}

/// One key of an active lease, as listed in a [`PolicyView`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseSummary {
    /// The leased key.
    pub key: Key,
    /// The display name of the lease's owner.
    pub owner: Owner,
    /// Whether the lease is exclusive or shared.
    pub mode: LockMode,
    /// The lease's fencing token for this key.
    pub token: FencingToken,
    /// Whether the backend is unresponsive or failing.
    pub is_uncertain: bool,
    /// The time since the grant.
    pub held_for: Duration,
    /// The time until the lease expires unless it is renewed.
    pub expires_in: Duration,
    /// What suggests that the owner still exists.
    pub sign_of_life: SignOfLife,
}

/// The best evidence that the owner of a lease exists. None of it shows that the owner makes
/// progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SignOfLife {
    /// The owner has an event stream open.
    Stream,
    /// There is only the last request that referred to the lease, or else the grant.
    Call {
        /// The time since then.
        ago: Duration,
    },
}

/// A caller that waits for a key, as listed in a [`PolicyView`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaiterSummary {
    /// The key that the caller is waiting for now. It may want others after that.
    pub key: Key,
    /// The display name of the caller.
    pub owner: Owner,
    /// Whether the caller wants an exclusive or a shared lease.
    pub mode: LockMode,
    /// The time since the request.
    pub waited: Duration,
    /// Whether any permit of a semaphore would do, so that the caller does not depend on this key.
    pub is_for_permit: bool,
}

/// A key that this sidecar holds or waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeySummary {
    /// The key that the other fields describe.
    pub key: Key,
    /// Whether this sidecar holds the key at the backend, with or without leases.
    pub is_held: bool,
    /// The number of leases that the hold currently serves.
    pub leases: u32,
    /// The number of callers that wait for the key at this sidecar.
    pub waiters: u32,
}
