//! Limits the calls that the slots of one backend have in flight (invariant: Bounded resources).
//!
//! Each [kind of call](CallKind) has its own limit and its own queue. A renewal therefore never
//! waits behind an acquire, and releases and cleanup make progress however many renewals are due.
//! A slot has at most one call, so the number of slots bounds the queues.

use std::{collections::BTreeMap, time::Duration};

use pawl_lock::{
    BackendError, Instant,
    backend::{BackendProfile, ErrorCategory},
    slot::{BackendCall, CallId},
};

use super::{
    calls::CallKind,
    renewal_window::{RenewalSample, RenewalWindow},
};
use crate::engine::SlotId;

/// While renewals are slow, new acquires are refused if more acquires and releases are in flight.
const MAX_COMPETING_CALLS: usize = 8;

/// Returns the error for a call that has expired in its queue. `has_progress` says whether others
/// of its kind have succeeded meanwhile. If so, the cause is the load and not the backend.
pub(crate) fn queue_timeout_error(has_progress: bool) -> BackendError {
    let error = BackendError::not_applied(
        ErrorCategory::Unavailable,
        "the request was not sent, because too many requests to the backend are pending",
    );
    if has_progress {
        error.with_reason(BackendError::QUEUE_TOO_LONG)
    } else {
        error
    }
}

/// A call that a slot has requested, and that has not been sent yet.
#[derive(Debug)]
pub(crate) struct RequestedCall {
    pub(crate) slot: SlotId,
    pub(crate) id: CallId,
    pub(crate) call: BackendCall,
    /// How long to wait for the response once the call has been sent.
    pub(crate) timeout: Duration,
}

/// The call queues of one backend.
#[derive(Debug)]
pub(crate) struct CallQueues {
    /// One queue for each kind, in the order of [`CallKind::ALL`].
    queues: [CallQueue; CallKind::ALL.len()],
    /// Sets the limit of the queue for renewals.
    renewal_window: RenewalWindow,
    last_sequence: u64,
    /// When a call last succeeded.
    last_success_at: Instant,
}

#[derive(Debug)]
struct CallQueue {
    in_flight: usize,
    max_in_flight: usize,
    /// When a call of this kind last succeeded.
    last_success_at: Instant,
    /// The queued calls, by the instant at which they expire and a unique sequence number.
    queued: BTreeMap<(Instant, u64), Box<RequestedCall>>,
}

impl CallQueues {
    pub(crate) fn new(profile: &BackendProfile) -> Self {
        let queues = CallKind::ALL.map(|kind| CallQueue {
            in_flight: 0,
            max_in_flight: match kind {
                CallKind::Renew => profile.max_renewals,
                CallKind::Release | CallKind::Acquire => profile.max_calls,
                // Every lost hold is abandoned, which must not cause the loss of further holds.
                CallKind::Abandon => profile.max_calls.div_ceil(4),
            },
            last_success_at: Instant::default(),
            queued: BTreeMap::new(),
        });

        Self {
            queues,
            renewal_window: RenewalWindow::new(profile.min_renewals, profile.max_renewals),
            last_sequence: 0,
            last_success_at: Instant::default(),
        }
    }

    /// Counts a new call as in flight and returns `true`, unless it has to be queued.
    pub(crate) fn try_start(&mut self, kind: CallKind) -> bool {
        let queue = &mut self.queues[kind as usize];
        let has_room = queue.in_flight < queue.max_in_flight && queue.queued.is_empty();
        queue.in_flight += usize::from(has_room);
        has_room
    }

    /// Records that a call in flight has finished.
    pub(crate) fn finish(
        &mut self,
        now: Instant,
        kind: CallKind,
        started_at: Instant,
        is_success: bool,
        call_timeout: Duration,
    ) {
        let queue = &mut self.queues[kind as usize];
        if kind == CallKind::Renew && (is_success || started_at < self.last_success_at) {
            let sample = RenewalSample {
                started_at,
                is_success,
                in_flight: queue.in_flight,
            };
            self.renewal_window.record(now, sample, call_timeout);
            queue.max_in_flight = self.renewal_window.size();
        }

        queue.in_flight -= 1;
        if is_success {
            queue.last_success_at = now;
            self.last_success_at = now;
        }
    }

    /// Queues a call, which fails if it has not been sent by `expires_at`.
    pub(crate) fn push(&mut self, call: RequestedCall, expires_at: Instant) {
        self.last_sequence += 1;
        self.queues[CallKind::of(&call.call) as usize]
            .queued
            .insert((expires_at, self.last_sequence), Box::new(call));
    }

    /// Removes an unexpired call of this kind if there is room for it, and counts it as in flight.
    ///
    /// The call that expires first is sent first. The exception is a renewal whose response would
    /// probably be too late, which waits until no other one is left. If every renewal were sent
    /// that late, every hold would be lost.
    pub(crate) fn start_next(
        &mut self,
        now: Instant,
        kind: CallKind,
        call_timeout: Duration,
    ) -> Option<RequestedCall> {
        let queue = &mut self.queues[kind as usize];
        if queue.in_flight >= queue.max_in_flight {
            return None;
        }

        let earliest_expiry = match kind {
            CallKind::Renew => now.saturating_add(self.renewal_window.margin(call_timeout)),
            _ => now,
        };
        let expiring_after = |instant| queue.queued.range((instant, u64::MAX)..);
        let in_time = expiring_after(earliest_expiry).next();
        let (&key, _) = in_time.or_else(|| expiring_after(now).next_back())?;

        let call = queue.queued.remove(&key)?;
        queue.in_flight += 1;
        Some(*call)
    }

    /// Removes a call of this kind that has expired in the queue.
    pub(crate) fn take_expired(&mut self, now: Instant, kind: CallKind) -> Option<RequestedCall> {
        let first = self.queues[kind as usize].queued.first_entry()?;
        let (expires_at, _) = *first.key();
        (expires_at <= now).then(|| *first.remove())
    }

    /// Returns whether a call of this kind has succeeded after `instant`.
    pub(crate) fn has_succeeded_since(&self, kind: CallKind, instant: Instant) -> bool {
        self.queues[kind as usize].last_success_at > instant
    }

    /// Returns when the first queued call expires, or `None` if no call is queued.
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        let first_keys = self
            .queues
            .iter()
            .filter_map(|queue| queue.queued.keys().next());
        first_keys.map(|(expires_at, _)| *expires_at).min()
    }

    /// Returns whether a renewal has been sent, and has neither got its response nor timed out.
    pub(crate) const fn has_renewal_in_flight(&self) -> bool {
        self.queues[CallKind::Renew as usize].in_flight > 0
    }

    /// Returns whether a new acquire would endanger the renewals, although the backend responds.
    pub(crate) fn is_overloaded(&self, now: Instant, call_timeout: Duration) -> bool {
        // A backend that has stopped responding is unreachable instead of overloaded.
        if now.saturating_since(self.last_success_at) >= call_timeout {
            return false;
        }

        // At the server, renewals wait behind the other calls that are in flight.
        let other_calls: usize = [CallKind::Acquire, CallKind::Release]
            .map(|kind| self.queues[kind as usize].in_flight)
            .iter()
            .sum();
        let is_competing = self.renewal_window.is_slow(now) && other_calls > MAX_COMPETING_CALLS;

        is_competing || self.are_renewals_behind(now)
    }

    /// Returns how long the backend takes for a renewal, if that can explain an overload.
    pub(crate) fn high_latency(&self, now: Instant, call_timeout: Duration) -> Option<Duration> {
        self.renewal_window.high_latency(now, call_timeout)
    }

    /// Returns whether a renewal is still queued while less than half of its ttl is left.
    fn are_renewals_behind(&self, now: Instant) -> bool {
        let renewals = &self.queues[CallKind::Renew as usize].queued;
        let Some(((hold_deadline, _), first)) = renewals.first_key_value() else {
            return false;
        };
        let BackendCall::Renew(request) = &first.call else {
            return false;
        };

        // If nothing has succeeded since then, an outage is the cause.
        let late_since = hold_deadline.saturating_sub(request.ttl.as_duration() / 2);
        late_since <= now && late_since <= self.last_success_at
    }
}

#[cfg(test)]
mod tests {
    use pawl_lock::{HoldId, Key, Ttl, backend::AbandonRequest, lease::LockMode};

    use super::*;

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
            queues.push(abandon_call(id), expires_at);
        }

        let mut start_next = || queues.start_next(at(2), CallKind::Abandon, Duration::ZERO);
        assert_eq!(start_next().unwrap().id, CallId(3));
        assert!(start_next().is_none());

        let expired = std::iter::from_fn(|| queues.take_expired(at(2), CallKind::Abandon));
        assert!(expired.map(|call| call.id.0).eq([1, 2]));
    }
}
