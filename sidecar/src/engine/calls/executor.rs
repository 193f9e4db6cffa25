//! Sends, queues and polls the calls of all backends, and delivers their responses.

use std::{rc::Rc, sync::Arc, task::Poll};

use pawl_kit::clock::Clock;
use pawl_lock::{
    Instant,
    slot::{BackendCall, CallId, CallResponse},
};

use super::{
    call::{Call, RequestedCall, Response},
    client::BackendClient,
    in_flight::{CallTable, InFlightCall},
    queues::{Lane, Ticket},
    window::{CallClass, CallEnd},
};
use crate::engine::{SlotId, wakeups::Wakeups};

/// The maximum number of calls that the driver polls before it yields to other tasks on the thread.
/// It also sends and fails at most this many calls of each queue.
pub(crate) const MAX_POLLS_PER_ITERATION: usize = 128;

/// The slots, as far as their calls concern them.
pub(crate) trait CallingSlots {
    /// Returns the deadline of a slot's hold, or `None` if it has none.
    fn hold_deadline(&self, slot: SlotId) -> Option<Instant>;

    /// See [`pawl_lock::slot::Slot::record_delayed_call`].
    fn record_delayed_call(&mut self, now: Instant, slot: SlotId, call: &mut BackendCall);

    /// Queues the response to a call for its slot.
    fn push_response(&mut self, slot: SlotId, call: CallId, response: CallResponse);
}

/// What [`CallExecutor::poll_next`] has done.
pub(crate) enum Polled {
    /// No call has been woken or has timed out.
    Nothing,
    /// A call was polled, and still waits.
    Pending,
    /// A call has ended at this time.
    Finished(Instant),
}

/// The calls that are queued or in flight.
#[derive(Debug)]
pub(crate) struct CallExecutor {
    in_flight: CallTable,
    /// The backends that have queued calls.
    congested: Vec<Rc<BackendClient>>,
    wakeups: Arc<Wakeups>,
}

impl CallExecutor {
    pub(crate) fn new(wakeups: Arc<Wakeups>) -> Self {
        Self {
            in_flight: CallTable::new(Arc::clone(&wakeups)),
            congested: Vec::new(),
            wakeups,
        }
    }

    /// Returns the number of calls in flight.
    pub(crate) fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns when a call times out, expires in its queue, or may be sent as a probe.
    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        let timeout = self.in_flight.earliest_timeout().map(|(at, _)| at);
        let clients = self.congested.iter();
        let queued = clients.filter_map(|client| client.queues.borrow().next_wakeup());
        queued.chain(timeout).min()
    }

    /// Starts the call that a slot has requested. Returns what [`Self::start`] does.
    #[must_use]
    pub(crate) fn start_slot_call(
        &mut self,
        now: Instant,
        client: &Rc<BackendClient>,
        call: RequestedCall,
        slots: &mut impl CallingSlots,
    ) -> Option<Instant> {
        // A renewal is useful for as long as its hold lasts. Callers wait for the other calls.
        let timeout_at = now.saturating_add(call.timeout);
        let place = match (&call.call, slots.hold_deadline(call.slot)) {
            (BackendCall::Renew(request), Some(hold_deadline)) => {
                // Until it is due, a renewal for the token of a further lease is new work.
                let due_at = hold_deadline.saturating_sub(request.ttl.as_duration() / 3 * 2);
                if request.needs_new_token && now < due_at {
                    (Lane::Window(CallClass::New), due_at.min(timeout_at))
                } else {
                    (Lane::Renewal, hold_deadline)
                }
            }
            (call, _) => (Lane::of(call), timeout_at),
        };

        if matches!(call.call, BackendCall::Acquire(_) | BackendCall::Renew(_)) {
            client.queues.borrow_mut().record_timeout(now, call.timeout);
        }
        self.start(now, client, Call::Slot(call), place, slots)
    }

    /// Sends a call if its lane has room, and otherwise queues it until `expires_at`. Unless it has
    /// already finished, this returns the time by which the driver must wake up.
    #[must_use]
    pub(super) fn start(
        &mut self,
        now: Instant,
        client: &Rc<BackendClient>,
        call: Call,
        (lane, expires_at): (Lane, Instant),
        slots: &mut impl CallingSlots,
    ) -> Option<Instant> {
        let ticket = client.queues.borrow_mut().try_start(now, lane);
        if let Some(ticket) = ticket {
            return self.send(now, client, call, ticket, slots);
        }

        if !self.congested.iter().any(|it| Rc::ptr_eq(it, client)) {
            self.congested.push(Rc::clone(client));
        }
        let mut queues = client.queues.borrow_mut();
        queues.push(now, lane, call, expires_at);
        queues.next_wakeup()
    }

    /// Sends a call and polls it once, so a backend that needs no server responds immediately.
    /// Returns when the call times out, unless it has finished.
    fn send(
        &mut self,
        now: Instant,
        client: &Rc<BackendClient>,
        call: Call,
        ticket: Ticket,
        slots: &mut impl CallingSlots,
    ) -> Option<Instant> {
        let deadline = now.saturating_add(client.timeout_of(&call));
        let mut call = self.in_flight.prepare(client, call, ticket, now, deadline);

        if let Poll::Ready(response) = call.poll() {
            let is_immediate = true;
            finish(now, call, response, is_immediate, slots);
            return None;
        }
        self.in_flight.insert(call);
        Some(deadline)
    }

    /// Sends the queued calls for which there is room now, and fails those that have expired.
    pub(crate) fn serve_queues(&mut self, now: Instant, slots: &mut impl CallingSlots) {
        for client in self.congested.clone() {
            for lane in Lane::ALL {
                self.serve_queue(now, &client, lane, slots);
            }
        }

        self.congested
            .retain(|client| client.queues.borrow().next_wakeup().is_some());
    }

    /// Sends and fails calls in turns. If failing came first, a sidecar that is short of CPU time
    /// would spend all of it on failing calls, which their slots then retry.
    fn serve_queue(
        &mut self,
        now: Instant,
        client: &Rc<BackendClient>,
        lane: Lane,
        slots: &mut impl CallingSlots,
    ) {
        let call_timeout = client.call_timeout();

        for _ in 0..MAX_POLLS_PER_ITERATION {
            let mut queues = client.queues.borrow_mut();
            let started = queues.start_next(now, lane, call_timeout);
            let expired = queues.take_expired(now, lane);
            drop(queues);
            if started.is_none() && expired.is_none() {
                return;
            }

            match started {
                Some((Call::Query(query), ticket)) if query.caller.is_closed() => {
                    let mut queues = client.queues.borrow_mut();
                    queues.finish(now, ticket, CallEnd::Local, call_timeout);
                }
                Some((mut call, ticket)) => {
                    if let Call::Slot(call) = &mut call {
                        slots.record_delayed_call(now, call.slot, &mut call.call);
                    }
                    self.send(now, client, call, ticket, slots);
                }
                None => {}
            }
            if let Some(call) = expired {
                self.expire(now, client, lane, call, slots);
            }
        }

        // More calls may be ready. Yield, and continue in the next iteration of the event loop.
        self.wakeups.driver.wake();
    }

    /// Fails a call that has expired in its queue. A renewal that has waited as new work moves to
    /// the queue of renewals instead, because its hold must not become uncertain for a newcomer.
    fn expire(
        &self,
        now: Instant,
        client: &BackendClient,
        lane: Lane,
        call: Call,
        slots: &mut impl CallingSlots,
    ) {
        if let Call::Slot(renewal) = &call
            && Lane::of(&renewal.call) != lane
        {
            let expires_at = slots.hold_deadline(renewal.slot).unwrap_or(now);
            client
                .queues
                .borrow_mut()
                .push(now, Lane::Renewal, call, expires_at);
            self.wakeups.driver.wake();
            return;
        }

        let queued_at = now.saturating_sub(client.timeout_of(&call));
        let error = client.queue_timeout_error(lane, queued_at);
        deliver(call.recipient().failure(error), slots);
    }

    /// Polls one call that has timed out by `now`, or else one that has been woken. A call that
    /// times out has an unknown outcome.
    pub(crate) fn poll_next(
        &mut self,
        now: Instant,
        clock: &Clock,
        slots: &mut impl CallingSlots,
    ) -> Polled {
        let overdue = self
            .in_flight
            .earliest_timeout()
            .filter(|(at, _)| *at <= now);
        let Some(key) = overdue.or_else(|| self.in_flight.pop_woken()) else {
            return Polled::Nothing;
        };
        let Some(call) = self.in_flight.get_mut(key) else {
            return Polled::Pending;
        };

        // Poll an overdue call too, because its response may have arrived in the meantime.
        let response = match call.poll() {
            Poll::Ready(response) => response,
            Poll::Pending if overdue.is_some() => {
                call.recipient.failure(call.client.timeout_error())
            }
            Poll::Pending => return Polled::Pending,
        };

        let now = clock.now();
        if let Some(call) = self.in_flight.remove(key) {
            let is_immediate = false;
            finish(now, call, response, is_immediate, slots);
        }
        Polled::Finished(now)
    }
}

fn finish(
    now: Instant,
    call: InFlightCall,
    mut response: Response,
    is_immediate: bool,
    slots: &mut impl CallingSlots,
) {
    Rc::clone(&call.client).finish(now, call, &mut response, is_immediate);
    deliver(response, slots);
}

fn deliver(response: Response, slots: &mut impl CallingSlots) {
    match response {
        Response::Slot(slot, id, response) => slots.push_response(slot, id, response),
        // The caller may have left.
        Response::Query(caller, result) => drop(caller.try_send(result.map(drop))),
    }
}
