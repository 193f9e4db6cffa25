//! The outcome of a call, and a grant on its way to its caller.

use std::{cell::Cell, rc::Rc};

use super::idempotency::Ticket;
use crate::engine::{Connected, Engine, LeaseId, LeaseInfo};

/// The outcome of a call that changes a lease, for every caller with the same Idempotency-Key.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Granted(Rc<LeaseInfo>),
    Renewed(LeaseId),
    Released,
}

/// A lease that was granted, until its answer was written. Dropped before that, it gives the lease up: a caller that left
/// never holds (law 5). Everyone who answers with the lease has a share of it.
#[derive(Debug)]
pub(crate) struct Delivery {
    engine: Engine,
    lease: LeaseId,
    /// Where the grant is remembered for a replay.
    ticket: Option<Ticket<Outcome, Self>>,
    is_done: Cell<bool>,
}

impl Delivery {
    /// A grant that was not answered yet.
    pub(super) fn new(
        engine: &Engine,
        lease: LeaseId,
        ticket: Option<Ticket<Outcome, Self>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            engine: engine.clone(),
            lease,
            ticket,
            is_done: Cell::new(false),
        })
    }

    /// A grant that another caller was answered with before. It does not give the lease up.
    pub(super) fn again(engine: &Engine, lease: LeaseId) -> Rc<Self> {
        let delivery = Self::new(engine, lease, None);
        delivery.is_done.set(true);
        delivery
    }

    /// The answer was written to this connection.
    pub(crate) fn done(&self, connection: &Connected) {
        self.is_done.set(true);
        self.engine.delivered(&self.lease, connection);
    }

    pub(crate) const fn lease(&self) -> LeaseId {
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
