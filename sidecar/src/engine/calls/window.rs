//! Limits all calls of one backend other than renewals, so that a renewal never finds a long queue
//! at the server (invariant: Bounded resources).
//!
//! Each call takes a [`Place`] in the window, whose size is the server's [`Capacity`]. A call that
//! times out keeps its place, because the server may still have it. Such places are freed once a
//! later call gets a response, or finds the connection gone.

use std::collections::BTreeSet;

use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

use super::capacity::{CallSample, CallTimeouts, Capacity, MIN_WINDOW, SAFE_BURST};

/// The call timeout is divided by this for the time between two probes. A probe is a call that is
/// sent without room, because only a response can show that there is room again.
const PROBE_INTERVAL_DIVISOR: u32 = 5;

/// What a call in the window is for. The classes are listed by priority.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallClass {
    /// The end of some work: a release, a cleanup, or the mark of a run.
    Completion,
    /// A later step of a request that has been admitted.
    Admitted,
    /// An acquire, or the first query of a request.
    New,
}

/// How a call has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallEnd {
    Succeeded,
    /// The server has refused the call, or the connection is gone.
    Failed,
    TimedOut,
    /// The server was not involved, for example because the response came from a cache.
    Local,
}

impl CallEnd {
    /// Classifies the result of a call. `is_immediate` says that its first poll returned it.
    pub(crate) fn of(error: Option<&BackendError>, is_immediate: bool) -> Self {
        match error.map(BackendError::category) {
            None if is_immediate => Self::Local,
            None => Self::Succeeded,
            Some(ErrorCategory::Timeout) if !is_immediate => Self::TimedOut,
            Some(_) => Self::Failed,
        }
    }
}

/// The place of one call. It must be returned with [`CallWindow::leave`].
#[derive(Debug)]
#[must_use]
pub(crate) struct Place {
    sequence: u64,
    class: CallClass,
    started_at: Instant,
    /// The number of pending calls at that time, including this one. Those that had timed out may
    /// have been done long before, and so prove no capacity.
    in_flight: usize,
    is_behind_renewal: bool,
}

/// The calls of one backend that its server may be working on.
#[derive(Debug)]
pub(super) struct CallWindow {
    pub(super) capacity: Capacity,
    /// The sequence numbers of the calls that are waiting for a response.
    pending: BTreeSet<u64>,
    last_sequence: u64,
    /// Completions do not count the other calls, so that acquires that hang delay no release.
    completions: Usage,
    others: Usage,
    /// The number of calls that have timed out, and that the server may still have.
    unanswered: usize,
    /// When the last of those was sent.
    unanswered_sent_at: Instant,
    /// The sequence number of the latest call that has got a response.
    latest_answered: u64,
    /// Until when a response vouches that the server can take more than a [`SAFE_BURST`].
    fresh_until: Instant,
}

#[derive(Debug, Default)]
struct Usage {
    pending: usize,
    next_probe_at: Instant,
    last_success_at: Instant,
}

impl CallWindow {
    pub(super) fn new(max_size: usize) -> Self {
        Self {
            capacity: Capacity::new(max_size),
            pending: BTreeSet::new(),
            last_sequence: 0,
            completions: Usage::default(),
            others: Usage::default(),
            unanswered: 0,
            unanswered_sent_at: Instant::default(),
            latest_answered: 0,
            fresh_until: Instant::default(),
        }
    }

    /// Returns whether a call of this class may be sent. `is_renewing` says that a renewal is in
    /// flight.
    pub(super) fn has_room(&self, now: Instant, class: CallClass, is_renewing: bool) -> bool {
        let pending = match class {
            CallClass::Completion => self.completions.pending,
            CallClass::Admitted | CallClass::New => self.pending.len(),
        };
        let fits = pending + self.unanswered < self.capacity.window();

        // A saturated server has no time to spare until it is done with the renewals.
        let must_yield = is_renewing && class == CallClass::New && self.capacity.is_saturated(now);

        (fits && !must_yield && self.is_burst_safe(now, pending))
            || self.probe_at(class).is_some_and(|at| at <= now)
    }

    /// Returns whether the server can take one more than `pending` calls, even if it has become
    /// slower since the window was last used. Calls that others have overtaken do not count,
    /// because they wait for something else, such as a shard that is down.
    fn is_burst_safe(&self, now: Instant, pending: usize) -> bool {
        let in_line = || {
            let later = self.pending.range(self.latest_answered..);
            later.take(pending.min(SAFE_BURST)).count()
        };
        now < self.fresh_until || in_line() + self.unanswered < SAFE_BURST
    }

    /// Returns when a call of this class may be sent even if there is no room. That needs no timer
    /// while a call of the class is pending, because its end will come first.
    pub(super) fn probe_at(&self, class: CallClass) -> Option<Instant> {
        let usage = self.usage(class);
        (usage.pending == 0).then_some(usage.next_probe_at)
    }

    pub(super) const fn last_success_at(&self, class: CallClass) -> Instant {
        self.usage(class).last_success_at
    }

    /// Takes a place for a call that is sent at `now`.
    pub(super) fn enter(&mut self, now: Instant, class: CallClass, is_renewing: bool) -> Place {
        self.last_sequence += 1;
        self.pending.insert(self.last_sequence);

        self.usage_mut(class).pending += 1;

        Place {
            sequence: self.last_sequence,
            class,
            started_at: now,
            in_flight: self.pending.len(),
            is_behind_renewal: is_renewing,
        }
    }

    /// Returns the place of a call that has ended at `now`.
    #[expect(clippy::needless_pass_by_value, reason = "a place is returned once")]
    pub(super) fn leave(
        &mut self,
        now: Instant,
        place: Place,
        end: CallEnd,
        timeouts: CallTimeouts,
    ) {
        let has_overtaken = self.pending.first() != Some(&place.sequence);
        self.pending.remove(&place.sequence);

        let usage = self.usage_mut(place.class);
        usage.pending -= 1;
        if end == CallEnd::Local {
            return;
        }
        let probe_interval = timeouts.default / PROBE_INTERVAL_DIVISOR;
        usage.next_probe_at = place.started_at.saturating_add(probe_interval);

        if end == CallEnd::TimedOut {
            self.unanswered += 1;
            self.unanswered_sent_at = self.unanswered_sent_at.max(place.started_at);
            return;
        }

        self.record_response(place.started_at);
        self.latest_answered = self.latest_answered.max(place.sequence);
        if end == CallEnd::Succeeded {
            self.usage_mut(place.class).last_success_at = now;
            if place.in_flight >= SAFE_BURST {
                let latency = now.saturating_since(place.started_at);
                self.fresh_until = now.saturating_add(latency * 2);
            }

            let sample = CallSample {
                started_at: place.started_at,
                in_flight: place.in_flight,
                has_overtaken,
                had_company: place.is_behind_renewal || self.pending.len() >= MIN_WINDOW,
            };
            self.capacity.record(now, sample, timeouts);
        }
    }

    /// Records that the server no longer has a call that was sent at `started_at`, which may also
    /// be a renewal. It is then done with the earlier ones.
    pub(super) fn record_response(&mut self, started_at: Instant) {
        if started_at > self.unanswered_sent_at {
            self.unanswered = 0;
        }
    }

    /// Returns whether a call has been sent, and has neither got its response nor timed out.
    pub(super) fn has_call_in_flight(&self) -> bool {
        !self.pending.is_empty()
    }

    const fn usage(&self, class: CallClass) -> &Usage {
        match class {
            CallClass::Completion => &self.completions,
            CallClass::Admitted | CallClass::New => &self.others,
        }
    }

    const fn usage_mut(&mut self, class: CallClass) -> &mut Usage {
        match class {
            CallClass::Completion => &mut self.completions,
            CallClass::Admitted | CallClass::New => &mut self.others,
        }
    }
}
