//! Bounds the tables that have an entry for each key.

use std::collections::HashMap;

use pawl_lock::Key;

use super::claims::OwnClaims;

/// Makes room for `key` in a table that may hold `max_unclaimed` keys besides those in which this
/// process has a claim.
///
/// A full table loses an arbitrary half of those keys. If it lost the oldest, a scan over more keys
/// than fit would evict each one just before it is needed again.
pub(super) fn make_room<V>(
    table: &mut HashMap<Key, V>,
    key: &Key,
    max_unclaimed: usize,
    claims: &OwnClaims,
) {
    if table.len() < claims.key_count() + max_unclaimed || table.contains_key(key) {
        return;
    }

    let mut is_kept = false;
    table.retain(|key, _| {
        claims.contains(key) || {
            is_kept = !is_kept;
            is_kept
        }
    });
}

/// Evictions on demand, because simulations use too few keys to fill a table.
#[cfg(test)]
impl super::LocalState {
    /// Evicts every cached record that [`make_room`] might evict.
    pub(in crate::cas) fn evict_records(&self) {
        let super::Tables { cache, claims, .. } = &mut *self.state();
        cache.evict_unclaimed(claims);
    }

    /// Evicts every observation that [`make_room`] might evict.
    pub(in crate::cas) fn evict_observations(&self) {
        let state = &mut *self.state();
        state.observations.evict_unclaimed(&state.claims);
    }
}
