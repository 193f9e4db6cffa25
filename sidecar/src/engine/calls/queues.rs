//! Decides which calls of one backend are sent, which wait, and which are refused (invariant:
//! Bounded resources).
//!
//! Renewals have the [`RenewalWindow`], so they never wait behind another call in the sidecar. All
//! other calls share the [`CallWindow`], by priority. A slot has at most one call, and a query
//! waits for at most one timeout, which bounds the queues.

use std::{collections::BTreeMap, time::Duration};

use pawl_lock::{Instant, backend::BackendProfile, slot::BackendCall};

use super::{
    call::{Call, RequestedCall},
    capacity::CallTimeouts,
    renewal_window::{RenewalSample, RenewalWindow},
    window::{CallClass, CallEnd, CallWindow, Place},
};
use crate::engine::OverloadCause;

/// The queue in which a call waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lane {
    Renewal,
    Window(CallClass),
}

impl Lane {
    /// All lanes, the most urgent first.
    pub(super) const ALL: [Self; 4] = [
        Self::Renewal,
        Self::Window(CallClass::Completion),
        Self::Window(CallClass::Admitted),
        Self::Window(CallClass::New),
    ];

    pub(super) const fn of(call: &BackendCall) -> Self {
        match call {
            BackendCall::Renew(_) => Self::Renewal,
            BackendCall::Release(_) | BackendCall::Abandon(_) => {
                Self::Window(CallClass::Completion)
            }
            BackendCall::Acquire(_) => Self::Window(CallClass::New),
        }
    }

    const fn index(self) -> usize {
        match self {
            Self::Renewal => 0,
            Self::Window(class) => 1 + class as usize,
        }
    }
}

/// The permission to send one call. It must be returned with [`CallQueues::finish`].
#[derive(Debug)]
#[must_use]
pub(super) enum Ticket {
    Renewal { started_at: Instant },
    Window(Place),
}

#[derive(Debug)]
struct QueueItem {
    call: Call,
    queued_at: Instant,
}

/// The call queues of one backend.
#[derive(Debug)]
pub(super) struct CallQueues {
    /// The queued calls of each lane, by the instant at which they expire and a sequence number.
    queues: [BTreeMap<(Instant, u64), Box<QueueItem>>; Lane::ALL.len()],
    last_sequence: u64,
    renewal_window: RenewalWindow,
    renewals_in_flight: usize,
    window: CallWindow,
    /// The shortest timeout of a recent acquire or renewal, and until when it counts.
    shortest_timeout: (Duration, Instant),
    last_success_at: Instant,
}

impl CallQueues {
    pub(super) fn new(profile: &BackendProfile) -> Self {
        Self {
            queues: Default::default(),
            last_sequence: 0,
            renewal_window: RenewalWindow::new(profile.min_renewals, profile.max_renewals),
            renewals_in_flight: 0,
            // A lock cycle has two calls.
            window: CallWindow::new(2 * profile.max_calls),
            shortest_timeout: Default::default(),
            last_success_at: Instant::default(),
        }
    }

    /// Returns the ticket for a new call, unless the call has to be queued.
    pub(super) fn try_start(&mut self, now: Instant, lane: Lane) -> Option<Ticket> {
        let is_next = self.queues[lane.index()].is_empty();
        (is_next && self.has_room(now, lane)).then(|| self.issue_ticket(now, lane))
    }

    fn has_room(&self, now: Instant, lane: Lane) -> bool {
        match lane {
            Lane::Renewal => self.renewals_in_flight < self.renewal_window.size(),
            Lane::Window(class) => self
                .window
                .has_room(now, class, self.has_renewal_in_flight()),
        }
    }

    fn issue_ticket(&mut self, now: Instant, lane: Lane) -> Ticket {
        match lane {
            Lane::Renewal => {
                self.renewals_in_flight += 1;
                Ticket::Renewal { started_at: now }
            }
            Lane::Window(class) => {
                let is_renewing = self.has_renewal_in_flight();
                Ticket::Window(self.window.enter(now, class, is_renewing))
            }
        }
    }

    /// Records the timeout of an acquire or a renewal. A lease with a shorter ttl than its
    /// policy's needs a shorter queue at the server. It is renewed within two such timeouts.
    pub(super) fn record_timeout(&mut self, now: Instant, timeout: Duration) {
        let (shortest, until) = self.shortest_timeout;
        if timeout <= shortest || until <= now {
            self.shortest_timeout = (timeout, now.saturating_add(timeout * 2));
        }
    }

    /// Returns the ticket of a call that has ended at `now`.
    pub(super) fn finish(
        &mut self,
        now: Instant,
        ticket: Ticket,
        end: CallEnd,
        call_timeout: Duration,
    ) {
        let is_success = matches!(end, CallEnd::Succeeded | CallEnd::Local);
        match ticket {
            Ticket::Renewal { started_at } => {
                if is_success || started_at < self.last_success_at {
                    let sample = RenewalSample {
                        started_at,
                        is_success,
                        in_flight: self.renewals_in_flight,
                    };
                    self.renewal_window.record(now, sample, call_timeout);
                }
                if end == CallEnd::Succeeded {
                    self.window.record_response(started_at);
                }
                self.renewals_in_flight -= 1;
            }
            Ticket::Window(place) => {
                let shortest = match self.shortest_timeout {
                    (shortest, until) if now < until => shortest.min(call_timeout),
                    _ => call_timeout,
                };
                let timeouts = CallTimeouts {
                    default: call_timeout,
                    shortest,
                };
                self.window.leave(now, place, end, timeouts);
            }
        }

        if is_success {
            self.last_success_at = now;
        }
    }

    /// Queues a call, which fails if it has not been sent by `expires_at`.
    pub(super) fn push(&mut self, now: Instant, lane: Lane, call: Call, expires_at: Instant) {
        self.last_sequence += 1;
        let item = Box::new(QueueItem {
            call,
            queued_at: now,
        });
        self.queues[lane.index()].insert((expires_at, self.last_sequence), item);
    }

    /// Removes an unexpired call of this lane if there is room for it, and issues its ticket.
    ///
    /// The call that expires first is sent first. The exception is a renewal whose response would
    /// probably be too late, which waits until no other one is left. If every renewal were sent
    /// that late, every hold would be lost.
    pub(super) fn start_next(
        &mut self,
        now: Instant,
        lane: Lane,
        call_timeout: Duration,
    ) -> Option<(Call, Ticket)> {
        if !self.has_room(now, lane) {
            return None;
        }

        let earliest_expiry = match lane {
            Lane::Renewal => now.saturating_add(self.renewal_window.margin(call_timeout)),
            Lane::Window(_) => now,
        };
        let queue = &mut self.queues[lane.index()];
        let expiring_after = |instant| queue.range((instant, u64::MAX)..);
        let in_time = expiring_after(earliest_expiry).next();
        let (&key, _) = in_time.or_else(|| expiring_after(now).next_back())?;

        let item = queue.remove(&key)?;
        Some((item.call, self.issue_ticket(now, lane)))
    }

    /// Removes a call of this lane that has expired in the queue.
    pub(super) fn take_expired(&mut self, now: Instant, lane: Lane) -> Option<Call> {
        let first = self.queues[lane.index()].first_entry()?;
        let (expires_at, _) = *first.key();
        (expires_at <= now).then(|| first.remove().call)
    }

    /// Returns whether a call like those of this lane has succeeded after `instant`.
    pub(super) fn has_progress_since(&self, lane: Lane, instant: Instant) -> bool {
        let last_success_at = match lane {
            Lane::Renewal => self.last_success_at,
            Lane::Window(class) => self.window.last_success_at(class),
        };
        last_success_at > instant
    }

    /// Returns when a queued call expires or may be sent as a probe, or `None` if none is queued.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        let wakeups = Lane::ALL.into_iter().filter_map(|lane| {
            let &(expires_at, _) = self.queues[lane.index()].keys().next()?;
            let probe_at = match lane {
                Lane::Renewal => None,
                Lane::Window(class) => self.window.probe_at(class),
            };
            Some(probe_at.map_or(expires_at, |at| at.min(expires_at)))
        });
        wakeups.min()
    }

    /// Returns whether a renewal has been sent, and has neither got its response nor timed out.
    pub(super) const fn has_renewal_in_flight(&self) -> bool {
        self.renewals_in_flight > 0
    }

    /// Returns whether a call is in flight, and none has succeeded after `instant`.
    pub(super) fn is_silent_since(&self, instant: Instant) -> bool {
        let has_call = self.has_renewal_in_flight() || self.window.has_call_in_flight();
        has_call && self.last_success_at <= instant
    }

    /// Returns how many calls other than renewals may be in flight.
    pub(super) const fn window_size(&self) -> usize {
        self.window.capacity.window()
    }

    /// Returns why new work must be refused, although the backend responds.
    pub(super) fn overload(&self, now: Instant, call_timeout: Duration) -> Option<OverloadCause> {
        // A backend that has stopped responding is unreachable instead of overloaded.
        if now.saturating_since(self.last_success_at) >= call_timeout {
            return None;
        }
        if self.are_renewals_behind(now) {
            let latency = self.renewal_window.high_latency(now, call_timeout);
            return Some(latency.map_or(OverloadCause::Sidecar, OverloadCause::SlowRenewals));
        }

        // Leave half of the time for the calls that follow from the queued ones, such as releases.
        let new_work = &self.queues[Lane::Window(CallClass::New).index()];
        let waited = now.saturating_since(new_work.values().next()?.queued_at);
        let is_behind = waited >= call_timeout / 2 && self.window.capacity.is_saturated(now);
        is_behind.then_some(OverloadCause::SaturatedServer)
    }

    /// Returns whether a renewal is still queued while less than half of its ttl is left.
    fn are_renewals_behind(&self, now: Instant) -> bool {
        let renewals = &self.queues[Lane::Renewal.index()];
        let Some(((hold_deadline, _), first)) = renewals.first_key_value() else {
            return false;
        };
        let Call::Slot(RequestedCall {
            call: BackendCall::Renew(request),
            ..
        }) = &first.call
        else {
            return false;
        };

        // If nothing has succeeded since then, an outage is the cause.
        let late_since = hold_deadline.saturating_sub(request.ttl.as_duration() / 2);
        late_since <= now && late_since <= self.last_success_at
    }
}

#[cfg(test)]
mod tests {
    use pawl_lock::{HoldId, Key, Ttl, backend::AbandonRequest, lease::LockMode, slot::CallId};

    use super::*;
    use crate::engine::SlotId;

    const LANE: Lane = Lane::Window(CallClass::Completion);

    fn abandon_call(id: u64) -> RequestedCall {
        let request = AbandonRequest {
            key: Key::try_new("k").unwrap(),
            hold: HoldId::from_bits(id.into()),
            mode: LockMode::Exclusive,
            ttl: Ttl::MIN,
        };
        RequestedCall {
            slot: SlotId::default(),
            id: CallId(id),
            call: BackendCall::Abandon(request),
            timeout: Duration::from_secs(1),
        }
    }

    #[test]
    fn calls_that_have_expired_do_not_delay_one_that_can_be_sent() {
        let at = |seconds| Instant::default().saturating_add(Duration::from_secs(seconds));
        let mut queues = CallQueues::new(&BackendProfile::MEMORY);
        for (id, expires_at) in [(1, at(1)), (2, at(2)), (3, at(3))] {
            queues.push(at(0), LANE, Call::Slot(abandon_call(id)), expires_at);
        }

        let id = |call| match call {
            Call::Slot(call) => call.id.0,
            Call::Query(_) => unreachable!(),
        };
        let mut start_next = || queues.start_next(at(2), LANE, Duration::ZERO);
        assert_eq!(id(start_next().unwrap().0), 3);
        assert!(start_next().is_none());

        let expired = std::iter::from_fn(|| queues.take_expired(at(2), LANE));
        assert!(expired.map(id).eq([1, 2]));
    }
}
