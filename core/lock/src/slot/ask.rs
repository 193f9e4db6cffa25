//! Starts backend calls and handles their responses.

use std::{sync::Arc, time::Duration};

use super::{
    Slot,
    action::{BackendCall, LeaseChange, RenewRefusal, SlotAction},
    confirm::Progress,
    event::{CallId, CallResponse},
    jitter::ABANDON,
    phase::{AttemptState, HAND_OVER, Hold, IDLE_LOOK, LOOK, MAX_IDLE_LOOK, Phase, Remote},
};
use crate::{
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendError, BusyInfo,
        CallOutcome, HoldGrant, QueueEntry, ReleaseResponse, RenewResponse, RetryAdvice,
    },
    lease::{LockMode, LossReason, QueueOrder},
    time::{Instant, Ttl},
};

impl Slot {
    /// Starts a backend call, with a timeout of at most half of `ttl`. If the call acquires or
    /// renews a hold, the deadline counts from `now`.
    pub(super) fn start(
        &mut self,
        now: Instant,
        call: BackendCall,
        ttl: Ttl,
        actions: &mut Vec<SlotAction>,
    ) {
        debug_assert!(self.call.is_none(), "at most one call may be in flight");

        self.calls_made += 1;
        let id = CallId(self.calls_made);
        self.call = Some((id, now));

        let timeout = self.terms.call_timeout.min(ttl.as_duration() / 2);
        actions.push(SlotAction::Call { id, call, timeout });
    }

    /// Creates an attempt for the first waiter, along with its first request. Returns `None` if
    /// there is no waiter or the slot is draining.
    ///
    /// `is_yielding` means that the slot is releasing its hold for a remote waiter, which the new
    /// attempt must not overtake.
    pub(super) fn next_attempt(
        &mut self,
        now: Instant,
        is_yielding: bool,
    ) -> Option<(AttemptState, AcquireRequest)> {
        if self.draining.is_some() {
            return None;
        }

        let id = self.ids.next_id();
        let first = self.queue.front()?;
        let placed = self.placed_waiter(now)?;
        let attempt = AttemptState {
            id,
            mode: first.mode,
            ttl: first.ttl,
            owner: first.owner.clone(),
            arrived: placed.arrived,
            order: if is_yielding {
                QueueOrder::Fifo
            } else {
                self.terms.order
            },
            is_placed: placed.can_wait(now),
            may_idle: first.mode == LockMode::Exclusive
                && self.may_retain
                && self.remembers_use(now),
            keep: self.terms.poll_interval * 3,
            called: now,
            request: 0,
            first_called: now,
            failures: 0,
            has_unanswered_acquire: false,
            rests_until: Instant::default(),
        };

        let request = self.request(now, &attempt);
        Some((attempt, request))
    }

    /// Builds an acquire request for the attempt, and records that it is sent at `now`.
    fn request(&mut self, now: Instant, attempt: &AttemptState) -> AcquireRequest {
        self.asked_at = now;

        let place = QueueEntry {
            age: now.saturating_since(attempt.arrived),
            ttl: attempt.keep,
            sequence: attempt.request,
        };
        AcquireRequest {
            key: self.key.clone(),
            hold: attempt.id,
            mode: attempt.mode,
            ttl: attempt.ttl,
            order: attempt.order,
            queue_entry: attempt.is_placed.then_some(place),
            lock_delay: self.terms.lock_delay,
            owner: attempt.owner.clone(),
            may_idle: attempt.may_idle,
        }
    }

    /// Starts a new attempt for the first waiter.
    pub(super) fn ask_first(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        if let Some((attempt, request)) = self.next_attempt(now, false) {
            let ttl = attempt.ttl;
            self.phase = Phase::Asking(attempt);
            self.remote = None;
            self.turn = false;
            self.start(now, BackendCall::Acquire(request), ttl, actions);
        }
    }

    /// Repeats an attempt's acquire with the same id, on behalf of whichever waiter is now first.
    pub(super) fn ask_again(
        &mut self,
        now: Instant,
        mut attempt: AttemptState,
        actions: &mut Vec<SlotAction>,
    ) {
        if let (Some(first), Some(placed)) = (self.queue.front(), self.placed_waiter(now)) {
            attempt.arrived = placed.arrived;
            attempt.is_placed |= placed.can_wait(now);
            attempt.owner = first.owner.clone();
            attempt.ttl = attempt.ttl.max(first.ttl);
        }

        attempt.called = now;
        attempt.request = attempt.request.wrapping_add(1);
        if !attempt.has_unanswered_acquire {
            attempt.first_called = now;
        }

        let request = self.request(now, &attempt);
        let ttl = attempt.ttl;
        self.phase = Phase::Asking(attempt);
        self.turn = false;
        self.start(now, BackendCall::Acquire(request), ttl, actions);
    }

    /// Sends an abandon call for the attempt that is being abandoned.
    pub(super) fn ask_abandon(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        let Phase::Abandoning { attempt, .. } = &self.phase else {
            return;
        };

        let request = AbandonRequest {
            key: self.key.clone(),
            hold: attempt.id,
            mode: attempt.mode,
            ttl: attempt.ttl,
        };
        let ttl = attempt.ttl;
        self.start(now, BackendCall::Abandon(request), ttl, actions);
    }

    /// Handles the response to a backend call, and moves to the next phase.
    ///
    /// If the call included an acquire, returns its start time, because the response applies only
    /// to the waiters that had arrived by then.
    pub(super) fn answered(
        &mut self,
        now: Instant,
        call: CallId,
        answer: CallResponse,
        actions: &mut Vec<SlotAction>,
    ) -> Option<Instant> {
        let (_, called) = self.call.take_if(|(id, _)| *id == call)?;
        let has_asked = match &answer {
            CallResponse::Acquire(_) => true,
            CallResponse::Release(released) => {
                matches!(released, Ok(ReleaseResponse { next: Some(_), .. }))
            }
            CallResponse::Renew(_) | CallResponse::Abandon(_) => false,
        };

        // Take the phase, so that the handlers can consume it.
        let phase = std::mem::replace(&mut self.phase, Phase::Free { retry_at: None });
        self.phase = match (phase, answer) {
            (Phase::Asking(attempt), CallResponse::Acquire(result)) => {
                self.acquired(now, attempt, result)
            }
            (Phase::Holding(hold), CallResponse::Renew(result)) => {
                self.renewed(now, hold, called, result, actions)
            }
            (Phase::Releasing { hold, next }, CallResponse::Release(result)) => {
                self.released(now, hold, next, result)
            }
            (
                Phase::Abandoning {
                    attempt,
                    until,
                    ask_at: _,
                    failures,
                    then: next,
                },
                CallResponse::Abandon(result),
            ) => match result {
                Ok(AbandonResponse::Settled) => {
                    self.last_error = None;
                    Self::go_on(now, next)
                }
                unsettled => {
                    if let Err(error) = unsettled {
                        self.last_error = Some(Arc::new(error));
                    }
                    self.abandon_again(now, attempt, until, failures, next)
                }
            },
            // The hold ended while the call was in flight, so the response no longer matters.
            (phase, _) => phase,
        };

        has_asked.then_some(called)
    }

    /// Returns the phase that repeats an abandon call after a backoff.
    fn abandon_again(
        &mut self,
        now: Instant,
        attempt: AttemptState,
        until: Instant,
        failures: u32,
        then: Option<AttemptState>,
    ) -> Phase {
        let failures = failures.saturating_add(1);
        let ask_at = now.saturating_add(self.jitter.delay(ABANDON, failures));
        Phase::Abandoning {
            attempt,
            until,
            ask_at,
            failures,
            then,
        }
    }

    /// Returns the phase that follows a release or an abandonment. If there is a next attempt, its
    /// acquire is due immediately.
    pub(super) fn go_on(now: Instant, then: Option<AttemptState>) -> Phase {
        match then {
            Some(attempt) => Phase::Waiting {
                attempt,
                ask_at: now,
                ahead: None,
            },
            None => Phase::Free { retry_at: None },
        }
    }

    /// Handles the result of an acquire, and returns the next phase.
    pub(super) fn acquired(
        &mut self,
        now: Instant,
        attempt: AttemptState,
        result: Result<AcquireResponse, BackendError>,
    ) -> Phase {
        match result {
            Ok(AcquireResponse::Granted(granted)) => {
                self.last_error = None;
                self.last_busy = None;
                self.failures = 0;

                let mut hold = Hold::new(now, attempt, granted);
                // If the previous token is newer than this slot's last one, another sidecar held
                // the key in between. It will probably want the key again, so do not retain the
                // hold.
                hold.attempt.may_idle &= granted.previous <= self.last_token;

                if hold.deadline.has_passed(now) {
                    // The response arrived too late for the hold to be used.
                    return hold.attempt.abandoned(now, None);
                }
                if self.is_session_lost(&hold) {
                    hold.doubt(now);
                }

                self.note_wanted(now, &hold.attempt, granted);
                Phase::Holding(hold)
            }
            Ok(AcquireResponse::Busy(busy)) => {
                self.last_error = None;
                self.busy(now, attempt, busy)
            }
            Err(error) => self.acquire_failed(now, attempt, error),
        }
    }

    /// Returns whether the hold was granted in a backend session that has since ended.
    fn is_session_lost(&self, hold: &Hold) -> bool {
        let lost = self.lost_session;
        lost.is_some_and(|lost| hold.session != 0 && hold.session <= lost)
    }

    /// Updates the oldest known remote waiter from the response that granted a hold.
    fn note_wanted(&mut self, now: Instant, attempt: &AttemptState, granted: HoldGrant) {
        let called = attempt.called;
        self.remote = match granted.wanted {
            Some(wanted) => {
                let remote = Remote::answered(now, called, wanted);
                // The backend granted the key to this attempt first, so the remote waiter cannot be
                // older than the local one.
                let since = remote.since.max(attempt.arrived);
                Some(Remote { since, ..remote })
            }
            // A remote waiter that was reported during the call may be newer than the response.
            None => self.remote.filter(|remote| remote.noted >= called),
        };
    }

    /// Handles a busy response: decides how long try-locks wait and when to retry, and returns the
    /// next phase.
    fn busy(&mut self, now: Instant, mut attempt: AttemptState, busy: BusyInfo) -> Phase {
        self.failures = 0;
        // Another sidecar is using the key, so the next hold is not retained.
        self.used_at = None;
        attempt.may_idle = false;

        let is_idle = busy.holder.as_ref().map(|holder| holder.may_be_idle);
        let took = now.saturating_since(attempt.called);
        self.look = match is_idle {
            // There is no holder that could release the key: it is reserved for another waiter, or
            // in its lock delay.
            None => Duration::ZERO,
            Some(true) => (took * HAND_OVER).clamp(IDLE_LOOK, MAX_IDLE_LOOK),
            Some(false) => LOOK.max(took * 2),
        };
        // An idle hold is released only for a queued waiter, so even a try-lock has to queue.
        let must_queue = is_idle == Some(true) && !attempt.is_placed;

        let ahead = busy.ahead;
        let failures = attempt.failures.saturating_add(1);
        let wait = match self.terms.order {
            QueueOrder::Fifo => self.jitter.spread(self.terms.poll_interval),
            // Without a queue, the next request to arrive gets the key. Sidecars therefore spread
            // their retries, and back off further after each failure.
            QueueOrder::Any => self
                .jitter
                .delay(self.terms.retry, failures)
                .min(self.terms.poll_interval),
        };
        let ask_at = now.saturating_add(
            busy.retry_in
                .map_or(wait, |hint| wait.min(hint.max(self.terms.retry.initial))),
        );
        self.last_busy = Some(busy);

        if !attempt.is_placed && !must_queue {
            // The attempt has left nothing at the backend, unless one of its earlier acquires is
            // still in flight.
            return if attempt.has_unanswered_acquire {
                attempt.abandoned(now, None)
            } else {
                Phase::Free { retry_at: None }
            };
        }

        attempt.failures = failures;
        attempt.is_placed = true;
        let ask_at = if std::mem::take(&mut self.turn) || must_queue {
            now
        } else {
            ask_at
        };
        Phase::Waiting {
            attempt,
            ask_at: ask_at.max(now),
            ahead,
        }
    }

    /// Handles a failed acquire, schedules a retry, and returns the next phase.
    fn acquire_failed(
        &mut self,
        now: Instant,
        mut attempt: AttemptState,
        error: BackendError,
    ) -> Phase {
        let outcome = error.outcome();
        let retry = error.retry();
        self.last_error = Some(Arc::new(error));
        self.look = Duration::ZERO;
        self.is_permanent_error = retry == RetryAdvice::Rarely;

        attempt.failures = attempt.failures.saturating_add(1);
        attempt.has_unanswered_acquire |= outcome == CallOutcome::Unknown;
        self.failures = self.failures.saturating_add(1);
        let retry_at = now.saturating_add(self.jitter.delay(self.terms.retry, self.failures));

        let had_effect = attempt.has_unanswered_acquire || attempt.request > 0;
        if had_effect {
            // The attempt may have a queue entry or a hold at the backend. Keep its id while a
            // caller waits, so that the retry reveals the outcome.
            Phase::Waiting {
                attempt,
                ask_at: retry_at,
                ahead: None,
            }
        } else {
            Phase::Free {
                retry_at: Some(retry_at),
            }
        }
    }

    /// Handles the result of a renewal that started at `started_at`, and returns the next phase.
    fn renewed(
        &mut self,
        now: Instant,
        mut hold: Hold,
        called: Instant,
        result: Result<RenewResponse, BackendError>,
        actions: &mut Vec<SlotAction>,
    ) -> Phase {
        match result {
            Ok(RenewResponse::Extended {
                wanted,
                token,
                valid_for,
            }) => {
                self.last_error = None;
                hold.extended(called, token, valid_for);
                match wanted {
                    Some(wanted) => self.remote = Some(Remote::answered(now, called, wanted)),
                    None => self.remote = self.remote.filter(|remote| remote.noted >= called),
                }

                for lease in self.leases.iter() {
                    let deadline = lease.deadline(now, hold.deadline);
                    actions.push(SlotAction::LeaseChanged {
                        lease: lease.id,
                        change: LeaseChange::Renewed { deadline },
                    });
                }

                self.answer_renewals(now, &hold, called, actions);
                self.advance_confirms(Progress::Sent, Progress::Confirmed);
                Phase::Holding(hold)
            }
            Ok(RenewResponse::NotOwner) => {
                let reason = if self.is_session_lost(&hold) {
                    LossReason::SessionLost
                } else {
                    LossReason::NotOwner
                };
                let stands = self
                    .leases
                    .iter()
                    .map(|lease| lease.stands_until(now))
                    .fold(self.reserved_until.max(now), Instant::max);
                self.lose_all(reason, actions);

                if hold.attempt.has_unanswered_acquire {
                    // An unanswered acquire may still reach the backend and lock the key without an
                    // owner, so the attempt must be abandoned. Delay that until no owner relies on
                    // its lease: some nodes of a quorum may still have the hold, which keeps other
                    // sidecars from reaching a majority.
                    hold.attempt.abandoned_at(stands, None)
                } else {
                    Phase::Free { retry_at: None }
                }
            }
            Err(error) => {
                hold.unanswered_renewals += u32::from(error.outcome() == CallOutcome::Unknown);
                let error = Arc::new(error);
                hold.renew_failures = hold.renew_failures.saturating_add(1);
                hold.doubt(now);
                let backoff = self.renew_backoff(hold.kept, hold.renew_failures);
                hold.renew_at = now.saturating_add(backoff);

                let is_told = std::mem::replace(&mut hold.is_uncertain, true);
                for lease in self.leases.iter().filter(|_| !is_told) {
                    actions.push(SlotAction::LeaseChanged {
                        lease: lease.id,
                        change: LeaseChange::Uncertain,
                    });
                }
                for (id, ..) in self.renewals.drain(..) {
                    let result = Err(RenewRefusal::Backend(Arc::clone(&error)));
                    actions.push(SlotAction::RenewFinished { id, result });
                }
                self.confirms_unanswered(&error, actions);

                self.last_error = Some(error);
                Phase::Holding(hold)
            }
        }
    }

    /// Handles the result of a release, which may include the acquire of the `next` attempt.
    /// Returns the next phase.
    fn released(
        &mut self,
        now: Instant,
        hold: AttemptState,
        next: Option<AttemptState>,
        result: Result<ReleaseResponse, BackendError>,
    ) -> Phase {
        match result {
            Ok(ReleaseResponse { next: answer, .. }) => {
                self.last_error = None;
                match (next, answer) {
                    (Some(attempt), Some(acquired)) => self.acquired(now, attempt, Ok(acquired)),
                    (next, _) => Self::go_on(now, next),
                }
            }
            Err(error) => {
                // The next attempt is kept only if its acquire may have reached the backend.
                let next = next.filter(|_| error.outcome() == CallOutcome::Unknown);
                let next = next.map(|next| AttemptState {
                    has_unanswered_acquire: true,
                    ..next
                });
                self.last_error = Some(Arc::new(error));

                // The release may not have taken effect, so abandon the hold.
                hold.abandoned(now, next)
            }
        }
    }
}
