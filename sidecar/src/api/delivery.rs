//! Tracks grants until they reach their callers, and runs requests that have an `Idempotency-Key`.

use std::{cell::Cell, rc::Rc};

use super::{
    Api,
    error::ApiError,
    idempotency::{self, Begun, Done, RequestKey},
    process::Ended,
    step::{Step, Verdict, Work},
};
use crate::engine::{Connected, Engine, LeaseId};

/// The cached result of an idempotent request is the id of the lease that it acquired, renewed or
/// released.
pub(super) type Replays = idempotency::Replays<LeaseId, Delivery>;
type Ticket = idempotency::Ticket<LeaseId, Delivery>;

/// A guard for a granted lease whose response has not been written yet.
///
/// Dropping it before [`GrantDelivery::mark_delivered`] releases the lease, so that a caller that
/// has disconnected never holds a lock (invariant: Cancellation). All concurrent requests that
/// respond with the same lease share one guard.
#[derive(Debug)]
pub(super) struct Delivery {
    engine: Engine,
    lease: LeaseId,
    /// The entry that caches this grant for retries. It is removed if the grant is never delivered.
    ticket: Option<Ticket>,
    is_done: Cell<bool>,
}

impl Delivery {
    /// Creates the guard for a new grant. If `process` is given, the lease is released when that
    /// process exits.
    pub(super) fn new(
        engine: &Engine,
        lease: LeaseId,
        process: Option<Ended>,
        ticket: Option<Ticket>,
    ) -> Rc<Self> {
        if let Some(ended) = process {
            // An error means that the lease has already ended.
            let _ = engine.release_when(&lease, ended);
        }

        Rc::new(Self {
            engine: engine.clone(),
            lease,
            ticket,
            is_done: Cell::new(false),
        })
    }

    /// Creates the guard for a grant that an earlier request has already delivered. Dropping it
    /// does not release the lease.
    pub(super) fn again(engine: &Engine, lease: LeaseId) -> Rc<Self> {
        let delivery = Self::new(engine, lease, None, None);
        delivery.is_done.set(true);
        delivery
    }

    /// Records that the response was written to `connection`, and returns the lease id.
    pub(super) fn done(&self, connection: &Connected) -> LeaseId {
        self.is_done.set(true);
        self.engine.delivered(&self.lease, connection);
        self.lease
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if !self.is_done.get() {
            self.engine.give_up(&self.lease);
            if let Some(ticket) = &self.ticket {
                ticket.forget();
            }
        }
    }
}

/// Runs `work` only once for all requests that have the same idempotency key.
///
/// `into_step` determines how this caller waits for the work. `respond` builds a separate response
/// for each caller, so that it shows the lease's current state (invariant: Local deadlines).
pub(super) fn once<W: Future<Output = Done<LeaseId, Delivery>> + 'static>(
    api: &Rc<Api>,
    key: &RequestKey<'_>,
    work: impl FnOnce(Ticket) -> W,
    wait: fn(Work) -> Step,
    respond: impl FnOnce(&Api, LeaseId, Option<Rc<Delivery>>) -> Verdict + 'static,
) -> Result<Step, ApiError> {
    match api.replays.begin(key, work)? {
        Begun::Done(lease, delivery) => respond(api, lease, delivery).map(Step::Done),
        Begun::Work(work) => {
            let api = Rc::clone(api);
            Ok(wait(Box::pin(async move {
                let (lease, delivery) = work.await?;
                respond(&api, lease, delivery)
            })))
        }
    }
}
