//! A grant on its way to its caller, and the answers to requests that are repeated.

use std::{cell::Cell, rc::Rc};

use super::{
    Api,
    error::ApiError,
    idempotency::{self, Begun, Done, RequestKey},
    process::Ended,
    step::{Step, Verdict, Work},
};
use crate::engine::{Connected, Engine, LeaseId};

/// The outcome of a request with an Idempotency-Key is the lease that it acquired, renewed or released.
pub(super) type Replays = idempotency::Replays<LeaseId, Delivery>;
type Ticket = idempotency::Ticket<LeaseId, Delivery>;

/// A lease that was granted, until its answer was written. Dropped before that, it gives the lease up: a caller that left
/// never holds (law 5). Everyone who answers with the lease has a share of it.
#[derive(Debug)]
pub(super) struct Delivery {
    engine: Engine,
    lease: LeaseId,
    /// Where the grant is remembered for a replay.
    ticket: Option<Ticket>,
    is_done: Cell<bool>,
}

impl Delivery {
    /// A grant that was not answered yet. The lease ends with `process`, if there is one.
    pub(super) fn new(
        engine: &Engine,
        lease: LeaseId,
        process: Option<Ended>,
        ticket: Option<Ticket>,
    ) -> Rc<Self> {
        if let Some(ended) = process {
            // An error means that the lease has ended already.
            let _ = engine.release_when(&lease, ended);
        }
        Rc::new(Self {
            engine: engine.clone(),
            lease,
            ticket,
            is_done: Cell::new(false),
        })
    }

    /// A grant that another caller was answered with before. It does not give the lease up.
    pub(super) fn again(engine: &Engine, lease: LeaseId) -> Rc<Self> {
        let delivery = Self::new(engine, lease, None, None);
        delivery.is_done.set(true);
        delivery
    }

    /// Notes that the answer was written to this connection, and returns its lease.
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

/// Does `work` once for all requests with this key; `wait` says how this caller waits for it. Each caller gets an answer of its
/// own from `respond`, which shows the lease as it is then (law 3).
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
