//! Whether it pays to keep holds idle, judged over all keys of a policy.
//!
//! A kept hold that serves another lease saves two calls. One that another sidecar wants costs that sidecar a hand-over instead of
//! one call. A slot lives too briefly to learn which is more frequent, so its driver counts for all of them.

/// By how much the holds that were wanted must outnumber those that were reused.
const LIMIT: u8 = 16;
/// Beyond the limit one acquire in this many may still keep its hold, so that a change of the load is noticed.
const SAMPLE: u8 = 16;

/// The balance of the holds that were kept idle: see [`Action::RetentionEnded`](super::Action::RetentionEnded).
#[derive(Clone, Copy, Debug, Default)]
pub struct RetentionStats {
    /// At most twice [`LIMIT`], so that old losses are soon made up for.
    losses: u8,
    acquires: u8,
}

impl RetentionStats {
    /// Counts a hold that is no longer idle.
    pub fn count(&mut self, is_reused: bool) {
        let change = if is_reused { -1 } else { 1 };
        self.losses = self.losses.saturating_add_signed(change).min(2 * LIMIT);
    }

    /// The next acquire's [`may_retain`](super::NewWaiter::may_retain).
    pub fn admits(&mut self) -> bool {
        self.acquires = (self.acquires + 1) % SAMPLE;
        self.losses < LIMIT || self.acquires == 0
    }
}
