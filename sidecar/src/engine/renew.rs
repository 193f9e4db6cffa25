//! Renewals that a lease's owner asks for.

use std::time::Duration;

use pawl_lock::{
    Instant, Ttl,
    slot::{Event, RenewRefusal},
};
use tokio::sync::oneshot;

use super::{
    Field, LeaseError, LeaseId, LeaseInfo,
    leases::{Begun, Lease, Renewed},
    options::check_ttl,
    state::EngineState,
};

/// A renewal that is under way, with one answer for each key.
pub(super) struct Renewing {
    pub(super) answers: Vec<oneshot::Receiver<Renewed>>,
    pub(super) ttl: Option<Ttl>,
}

impl EngineState {
    /// Starts a renewal of every key of a lease.
    pub(super) fn renew(
        &mut self,
        now: Instant,
        id: &LeaseId,
        ttl: Option<Duration>,
    ) -> Result<Renewing, LeaseError> {
        let lease = self.leases.get(id)?;
        let ttl = ttl.map(|ttl| check(lease, ttl)).transpose()?;
        let begun = self.leases.begin_renewals(id)?;
        let mut answers = Vec::with_capacity(begun.len());
        for Begun {
            slot,
            lease,
            id,
            answer,
        } in begun
        {
            answers.push(answer);
            self.slots.push(slot, Event::Renew { lease, id, ttl });
        }
        self.settle(now);
        Ok(Renewing { answers, ttl })
    }

    /// The result of a renewal, from the answers of its keys.
    pub(super) fn renewed(
        &mut self,
        now: Instant,
        id: &LeaseId,
        ttl: Option<Ttl>,
        refusal: Option<RenewRefusal>,
    ) -> Result<LeaseInfo, LeaseError> {
        // Touched again, because the answers may have taken long to reach the caller's task.
        self.for_keys(id, Event::Touch)?;
        self.settle(now);
        let lease = self.leases.get_mut(id)?;
        match refusal {
            Some(RenewRefusal::Backend(error)) => Err(LeaseError::Backend {
                retry_after: lease.service.retry_after(&error),
                error,
            }),
            Some(RenewRefusal::Lost(reason)) => Err(LeaseError::Lost { reason }),
            Some(RenewRefusal::Unknown) => Err(LeaseError::Unknown),
            None => {
                lease.ttl = ttl.unwrap_or(lease.ttl);
                self.info(now, id)
            }
        }
    }
}

fn check(lease: &Lease, ttl: Duration) -> Result<Ttl, LeaseError> {
    let floor = lease.service.backend.profile.min_ttl;
    let settings = lease.service.settings.borrow();
    check_ttl(ttl, &settings, floor).map_err(|problem| LeaseError::Invalid {
        field: Field::Ttl,
        problem,
    })
}
