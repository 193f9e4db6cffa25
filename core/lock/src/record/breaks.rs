//! Reads and writes the [break notes](crate::breaks) of a record's holds.

use std::time::Duration;

use super::{Claim, RecordUpdate};
use crate::breaks::{BreakNote, BreakWrite, BreakableHold};

impl Claim {
    /// Returns the hold's note, if it has one that this version can parse.
    pub fn break_note(&self) -> Option<BreakNote> {
        self.break_note.as_ref()?.parse().ok()
    }

    /// Returns whether the hold has a request that awaits its response.
    pub fn has_break_request(&self) -> bool {
        self.break_note().is_some_and(|note| note.is_request())
    }
}

impl RecordUpdate<'_> {
    /// Applies [`crate::Backend::read_breaks`] to the record.
    pub fn read_breaks(&mut self, lock_delay: Duration) -> Vec<BreakableHold> {
        self.remove_expired_after(lock_delay);

        let context = self.context;
        let describe = |hold: &Claim| {
            let reopens_at = context.reopens_at(hold, hold.lock_delay.max(lock_delay));
            let ends_at = reopens_at.unwrap_or_else(|| context.expires_at(hold));
            let has_lease = hold.min_hold_until_ms.is_none() && reopens_at.is_none();
            Some(BreakableHold {
                id: has_lease.then_some(hold.id),
                mode: hold.mode,
                token: hold.backend_token()?,
                expires_in: ends_at.saturating_since(context.now),
                is_lost: reopens_at.is_some(),
                note: hold.break_note(),
            })
        };
        self.record.holds().filter_map(describe).collect()
    }

    /// Applies [`crate::Backend::write_break`] to the record. The claim keeps its revision, so the
    /// write does not extend the hold.
    pub fn write_break(&mut self, write: &BreakWrite) {
        let is_outdated = |claim: &Claim| {
            let stored = claim.break_note();
            stored.is_none_or(|stored| stored.revision < write.note.revision)
        };

        let mut claims = self.record.claims.iter_mut();
        if let Some(hold) = claims.find(|claim| claim.id == write.hold && claim.is_held())
            && is_outdated(hold)
        {
            hold.break_note = Some(write.note.to_string());
            self.is_changed = true;
        }
    }
}
