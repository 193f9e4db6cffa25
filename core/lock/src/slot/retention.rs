//! Decides whether retaining idle holds is worthwhile, across all keys of a policy.
//!
//! A retained hold that serves another lease saves two backend calls. If another sidecar wants the
//! key instead, that sidecar needs a handover where one call would have been enough. A slot is too
//! short-lived to learn which case is more common, so the driver keeps one set of statistics for
//! all slots of a policy.

/// Retention is disabled once the holds wanted by other sidecars outnumber the reused ones by this
/// many.
const LOSS_THRESHOLD: u8 = 16;

/// While retention is disabled, one in this many acquires may still retain its hold, so that a
/// change in the workload is detected.
const SAMPLE_INTERVAL: u8 = 16;

/// Tracks how often retained holds are reused and how often another sidecar wants them. The driver
/// feeds it from [`super::SlotAction::RetentionEnded`].
#[derive(Clone, Copy, Debug, Default)]
pub struct RetentionStats {
    /// The number of holds wanted by other sidecars minus the number reused. It is capped at twice
    /// [`LOSS_THRESHOLD`], so that retention resumes soon after the workload changes.
    net_losses: u8,
    /// The number of acquires, modulo [`SAMPLE_INTERVAL`].
    acquires: u8,
}

impl RetentionStats {
    /// Records whether a retained hold was reused locally or wanted by another sidecar.
    pub fn record(&mut self, is_reused: bool) {
        let change = if is_reused { -1 } else { 1 };
        self.net_losses = self
            .net_losses
            .saturating_add_signed(change)
            .min(2 * LOSS_THRESHOLD);
    }

    /// Counts an acquire, and returns whether its hold may be retained
    /// ([`super::NewWaiter::may_retain`]).
    pub fn should_retain(&mut self) -> bool {
        self.acquires = (self.acquires + 1) % SAMPLE_INTERVAL;
        self.net_losses < LOSS_THRESHOLD || self.acquires == 0
    }
}
