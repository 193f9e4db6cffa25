//! How a node of the model chooses its numbers. The real nodes do this in Lua, which
//! `e2e/tests/servers/redis/scripts.rs` tests.

/// Returns the number that a node assigns to a new hold. It is above the node's `last` number, and
/// at least `proposed`.
///
/// Callers propose their wall clock in milliseconds. This keeps numbers increasing even if a node
/// loses its data, and usually makes all nodes choose the same number.
pub(crate) fn assign(last: u64, proposed: u64) -> u64 {
    proposed.max(last.saturating_add(1))
}

/// Returns the number that a node assigns when a hold with the number `current` is to be raised to
/// `requested` (see `VoteResult::TokensDiffer`). The result is `requested` if that equals
/// `current` or is above the node's `last` number, and `last + 1` otherwise.
pub(crate) fn raise(last: u64, current: u64, requested: u64) -> u64 {
    if requested == current {
        current
    } else {
        assign(last, requested)
    }
}
