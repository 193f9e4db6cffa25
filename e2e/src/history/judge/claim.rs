//! Extracts time intervals from a history: when workers relied on keys, and when they requested
//! them.

use std::collections::BTreeMap;

use super::{
    super::{Entry, Told, What},
    ROUNDING,
};

/// The interval during which the holder of a lease relied on one of its keys.
#[derive(Clone, Debug)]
pub(super) struct Claim<'a> {
    pub(super) lease: u32,
    pub(super) key: &'a str,
    pub(super) is_shared: bool,
    /// When the acquire was sent.
    pub(super) asked: u64,
    /// When the worker received the grant.
    pub(super) granted: u64,
    /// When the worker stopped relying on the key.
    pub(super) end: u64,
    /// The latest reported expiry.
    pub(super) told: u64,
    /// Whether the sidecar renewed the lease.
    pub(super) is_renewed: bool,
    pub(super) token: u64,
}

/// An acquire of one key, with the interval during which it may have blocked other acquires.
#[derive(Clone, Debug)]
pub(super) struct Use<'a> {
    pub(super) lease: u32,
    pub(super) sidecar: usize,
    pub(super) key: &'a str,
    pub(super) is_try: bool,
    pub(super) asked: u64,
    /// When the grant or the refusal arrived, or `u64::MAX` if neither did.
    pub(super) answered: u64,
    pub(super) is_granted: bool,
    /// When the release was confirmed or the acquire was refused, or `u64::MAX` if neither
    /// happened.
    pub(super) ended: u64,
}

/// Returns the expiry that a worker relies on.
///
/// If the two forms differ by more than rounding, that is reported as a violation of its own. The
/// result is capped so that the same bug is not also reported as overlapping leases.
fn believed(told: Told) -> u64 {
    told.until.min(told.valid + ROUNDING)
}

/// Returns an interval for each key of each granted lease, sorted by grant time.
pub(super) fn claims(history: &[Entry]) -> Vec<Claim<'_>> {
    let mut asked = BTreeMap::new();
    let mut claims: Vec<Claim<'_>> = Vec::new();
    // For each lease that is still in use, the range of its entries in `intervals`.
    let mut open: BTreeMap<u32, std::ops::Range<usize>> = BTreeMap::new();

    for Entry {
        at, lease, what, ..
    } in history
    {
        match what {
            What::Ask {
                is_shared,
                is_renewed,
                ..
            } => {
                asked.insert(*lease, (*at, *is_shared, *is_renewed));
            }
            What::Granted { tokens, told } => {
                let known = asked.get(lease).copied();
                let (asked, is_shared, is_renewed) = known.unwrap_or((*at, false, false));
                let start = claims.len();
                claims.extend(tokens.iter().map(|(key, token)| Claim {
                    lease: *lease,
                    key,
                    is_shared,
                    asked,
                    granted: *at,
                    end: believed(*told),
                    told: believed(*told),
                    is_renewed,
                    token: *token,
                }));
                open.insert(*lease, start..claims.len());
            }
            What::Told(told) => {
                for claim in open.get(lease).cloned().into_iter().flatten() {
                    let claim = &mut claims[claim];
                    claim.told = claim.told.max(believed(*told));
                    claim.end = claim.told;
                }
            }
            What::Release | What::Lost { .. } | What::Ended => {
                for claim in open.remove(lease).into_iter().flatten() {
                    claims[claim].end = claims[claim].end.min(*at);
                }
            }
            _ => {}
        }
    }

    claims
}

/// Returns a request for each key of each acquire.
pub(super) fn uses(history: &[Entry]) -> Vec<Use<'_>> {
    let mut uses: Vec<Use<'_>> = Vec::new();
    let mut open: BTreeMap<u32, std::ops::Range<usize>> = BTreeMap::new();

    for Entry {
        at,
        sidecar,
        lease,
        what,
    } in history
    {
        if let What::Ask { keys, is_try, .. } = what {
            let start = uses.len();
            uses.extend(keys.iter().map(|key| Use {
                lease: *lease,
                sidecar: *sidecar,
                key,
                is_try: *is_try,
                asked: *at,
                answered: u64::MAX,
                is_granted: false,
                ended: u64::MAX,
            }));
            open.insert(*lease, start..uses.len());
            continue;
        }

        for one in open.get(lease).cloned().into_iter().flatten() {
            let one = &mut uses[one];
            match what {
                What::Granted { .. } => {
                    one.answered = *at;
                    one.is_granted = true;
                }
                What::Refused { .. } => {
                    one.answered = *at;
                    one.ended = *at;
                }
                What::Released => one.ended = *at,
                _ => {}
            }
        }
    }

    uses
}
