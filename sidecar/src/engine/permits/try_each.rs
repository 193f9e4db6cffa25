//! Tries the permits of a semaphore without queueing.
//!
//! A try-lock of a held key waits for a grace period, in case a release is on its way. Here one
//! such period serves all permits: the try of a random permit comes first, and the others are then
//! only inspected. A further permit is tried only if it may be free, and never two at once. A
//! caller that will queue if it finds none needs no grace period, and starts with the inspections.

use std::time::Duration;

use futures::future::join_all;
use pawl_lock::{
    Key,
    backend::{BusyReason, KeyInspection},
    slot::{Slot, try_lock_grace},
};
use rand::seq::SliceRandom as _;

use super::{PermitAcquire, PermitResult, most_relevant, refusal_reason};
use crate::engine::{EngineError, HolderInfo, calls::window::CallClass};

/// How many permits are inspected together at first, and the factor by which that grows. A
/// semaphore with room thus costs few calls, and a full one at most three round trips.
const FIRST_BATCH_SIZE: usize = 4;
const BATCH_GROWTH: usize = 4;

/// The result of a try of all permits.
pub(crate) struct TryOutcome {
    pub(crate) result: PermitResult,
    /// Whether no refusal can be due to a hold that is only retained. A try-lock gives its sidecar
    /// less time to release such a hold than a caller that skips must.
    pub(crate) is_certain: bool,
}

impl TryOutcome {
    const fn certain(result: PermitResult) -> Self {
        Self {
            result,
            is_certain: true,
        }
    }
}

impl PermitAcquire {
    /// Takes a permit that is free, or else returns the most relevant refusal.
    pub(crate) async fn try_each(&self) -> TryOutcome {
        let order = self.shuffle_permits();

        // This searches from the end, so that the first batches have permits that are still new.
        if let Some((number, key)) = order.iter().rfind(|(_, key)| !self.is_closed_locally(key)) {
            match self.try_with_grace(*number, key).await {
                Err(EngineError::Held { .. }) => {}
                result => return TryOutcome::certain(result),
            }
        }
        self.find_permit(&order).await
    }

    /// Like [`Self::try_each`], but may miss a permit whose release is on its way.
    pub(crate) async fn try_each_without_grace(&self) -> PermitResult {
        self.find_permit(&self.shuffle_permits()).await.result
    }

    fn shuffle_permits(&self) -> Vec<(u8, &Key)> {
        let mut order: Vec<_> = (0..).zip(&self.keys.permits).collect();
        order.shuffle(&mut rand::rng());
        order
    }

    /// Inspects the permits in this order, and tries each that may be free.
    async fn find_permit(&self, order: &[(u8, &Key)]) -> TryOutcome {
        let mut is_certain = true;
        let mut refusals = Vec::new();
        let mut remaining = order;
        let mut batch_size = FIRST_BATCH_SIZE;
        while !remaining.is_empty() {
            let batch;
            (batch, remaining) = remaining.split_at(batch_size.min(remaining.len()));
            batch_size *= BATCH_GROWTH;

            let found = join_all(batch.iter().map(|(_, key)| self.find_refusal(key))).await;
            for ((number, key), refusal) in batch.iter().zip(found) {
                if let Some(refusal) = refusal {
                    refusals.push(refusal);
                    continue;
                }

                is_certain &= self.is_closed_locally(key);
                match self.try_one(*number, key).await {
                    Err(refusal @ EngineError::Held { .. }) => refusals.push(refusal),
                    result => return TryOutcome::certain(result),
                }
            }
        }

        let result = Err(most_relevant(refusals));
        TryOutcome { result, is_certain }
    }

    async fn try_one(&self, number: u8, key: &Key) -> PermitResult {
        let granted = self.begin_step(key, Duration::ZERO)?.await?;
        Ok((number, granted))
    }

    /// Tries one permit. If that is refused, returns only after the grace period of a try-lock
    /// (invariant: Prompt release).
    async fn try_with_grace(&self, number: u8, key: &Key) -> PermitResult {
        let clock = self.engine.clock();
        let started_at = clock.now();
        let result = self.try_one(number, key).await;

        let round_trip = match refusal_reason(&result) {
            None => return result,
            // The slot has already waited, and its round trips are part of that time.
            Some(BusyReason::Held | BusyReason::Overdue) => Duration::ZERO,
            Some(_) => clock.now().saturating_since(started_at),
        };
        let grace_end = started_at.saturating_add(try_lock_grace(round_trip));
        clock.sleep_until(grace_end).await;
        result
    }

    /// Inspects a permit. Returns its refusal if that is clear, and `None` if only a try can tell.
    async fn find_refusal(&self, key: &Key) -> Option<EngineError> {
        // The backend may still show a hold that this sidecar is giving up.
        let now = self.engine.clock().now();
        let is_leaving = |slot: &Slot| !slot.has_no_work() && slot.view(now).waiters == 0;
        if self.is_closed_locally(key) || self.has_slot_where(key, is_leaving) {
            return None;
        }

        let backend = self.policy.serving_backend().ok()?;
        let query = self.engine.query(&backend.client, CallClass::Admitted);

        // After an error, the try reports that error or overcomes it.
        refusal_from(key, query.inspect(key).await.ok()?)
    }

    /// Returns whether this sidecar refuses a try of the permit without a backend call.
    fn is_closed_locally(&self, key: &Key) -> bool {
        let now = self.engine.clock().now();
        self.has_slot_where(key, |slot| slot.view(now).busy_reason.is_some())
    }

    fn has_slot_where(&self, key: &Key, condition: impl FnOnce(&Slot) -> bool) -> bool {
        let state = self.engine.state();
        let backend = self.policy.backend();
        let slot = backend.and_then(|backend| backend.slots.get(key));
        let entry = slot.and_then(|slot| state.slots.get(slot));
        entry.is_some_and(|entry| condition(&entry.slot))
    }
}

/// Returns the refusal that a try of an inspected permit would get, if it has a holder that will
/// not give it up on request.
fn refusal_from(key: &Key, inspection: KeyInspection) -> Option<EngineError> {
    let holders = inspection.holders.into_iter();
    let holder = holders.max_by_key(|holder| holder.reason == BusyReason::Held)?;
    if holder.may_be_idle || inspection.is_recovering {
        return None;
    }

    Some(EngineError::Held {
        key: key.clone(),
        reason: holder.reason,
        retry_after: holder.expires_in,
        holder: Some(Box::new(HolderInfo {
            token: None,
            ..holder.into()
        })),
        permits: None,
    })
}
