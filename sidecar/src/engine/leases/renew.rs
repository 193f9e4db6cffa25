//! Renews a lease at the request of its owner.

use std::time::Duration;

use pawl_lock::slot::{RenewRefusal, SlotEvent};

use crate::engine::{
    Engine, EngineError, LeaseId, LeaseInfo,
    options::{check_max_hold, check_ttl},
};

/// What a renewal changes about its lease. An option that is not set keeps its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RenewOptions {
    /// The new ttl, within the same limits as for an acquire.
    pub ttl: Option<Duration>,
    /// The new maximum lifetime, counted from the grant and at most `lease.maxHold`. The lease does
    /// not end before an expiry that was already reported.
    pub max_hold: Option<Duration>,
}

impl Engine {
    /// Extends a lease. Dropping the future does not cancel the renewal.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::get_lease`], as well as [`EngineError::Invalid`],
    /// [`EngineError::LimitReached`] and [`EngineError::NotRenewed`]. After a backend error, the
    /// lease remains valid until its deadline. If only some of its keys were extended, the earliest
    /// of their deadlines applies.
    pub async fn renew(
        &self,
        id: &LeaseId,
        RenewOptions { ttl, max_hold }: RenewOptions,
    ) -> Result<LeaseInfo, EngineError> {
        let (receivers, ttl) = {
            let state = &mut *self.state();
            let lease = state.leases.get(id)?;
            let ttl = ttl.map(|ttl| check_ttl(ttl, &lease.backend)).transpose()?;
            if let Some(max_hold) = max_hold {
                check_max_hold(max_hold, &lease.backend)?;
                let now = self.clock().now();
                state.slots.update_slots(&lease.keys, |slot, lease| {
                    slot.set_max_hold(now, lease, max_hold);
                });
            }

            let receivers = state.leases.begin_renewals(id, |leased, renew_id| {
                let lease = leased.lease;
                state.slots.push(
                    leased.slot,
                    SlotEvent::Renew {
                        lease,
                        id: renew_id,
                        ttl,
                    },
                );
            })?;
            state.settle(self.clock().now());
            (receivers, ttl)
        };

        let mut refusal = None;
        for receiver in receivers {
            // A slot is dropped without responding only after the lease has been lost.
            if let Err(cause) = receiver.await.unwrap_or(Err(RenewRefusal::Unknown)) {
                refusal = Some(cause);
            }
        }

        // Check the lease again, because the results may have taken a long time to reach this task.
        let now = self.clock().now();
        let mut state = self.state();
        state.push_lease_event(id, SlotEvent::Touch)?;
        state.settle(now);

        let lease = state.leases.get_mut(id)?;
        match refusal {
            Some(RenewRefusal::Backend(error)) => Err(EngineError::NotRenewed {
                retry_after: lease.backend.client.retry_after(now, &error),
                error,
            }),
            Some(RenewRefusal::Lost(reason)) => Err(EngineError::Lost {
                reason,
                cause: None,
            }),
            Some(RenewRefusal::Unknown) => Err(EngineError::UnknownLease),
            None => {
                lease.ttl = ttl.unwrap_or(lease.ttl);
                // A lease that its owner does not know of yet is only being refreshed.
                let leases = &mut state.leases;
                leases.record_start(now, id, |lease| lease.is_acknowledged);
                state.lease_info(now, id)
            }
        }
    }
}
