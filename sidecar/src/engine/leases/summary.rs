//! Describes the leases of a slot.

use pawl_lock::{Instant, lease::LeaseState};

use super::table::ActiveLease;
use crate::engine::{
    LeaseId, LeaseSummary, SignOfLife, SlotId, slots::LeaseHolder, state::EngineState,
};

impl EngineState {
    /// Returns the leases of a slot that applications hold and that are valid at `now`.
    pub(crate) fn lease_summaries(
        &self,
        now: Instant,
        slot: SlotId,
    ) -> impl Iterator<Item = (LeaseId, LeaseSummary)> {
        let entry = self.slots.get(slot);
        let leases = entry.map(|entry| entry.slot.view(now).leases);

        leases
            .into_iter()
            .flatten()
            .filter_map(move |(lease, view)| {
                let is_uncertain = match view.state {
                    LeaseState::Held => false,
                    LeaseState::Uncertain => true,
                    LeaseState::Lost(_) => return None,
                };
                let Some(LeaseHolder::Application(id)) = self.slots.holder(slot, lease) else {
                    return None;
                };
                let active = self.leases.get(&id).ok()?;

                let summary = LeaseSummary {
                    key: entry?.key.clone(),
                    owner: active.owner.clone(),
                    mode: view.mode,
                    token: view.token,
                    is_uncertain,
                    held_for: now.saturating_since(view.granted_at),
                    expires_in: view.deadline.remaining(now),
                    sign_of_life: sign_of_life(now, active),
                };
                Some((id, summary))
            })
    }
}

fn sign_of_life(now: Instant, lease: &ActiveLease) -> SignOfLife {
    if lease.attached_streams > 0 {
        SignOfLife::Stream
    } else {
        SignOfLife::Call {
            ago: now.saturating_since(lease.last_call_at),
        }
    }
}
