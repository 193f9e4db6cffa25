//! The event stream of one acquire at the test double.

use std::task::{Context, Poll};
use std::time::Duration;

use super::MemorySidecar;
use super::table::{Admission, ClaimId};
use crate::clock::{Instant, Timer};
use crate::request::{AcquireRequest, Wait};
use crate::transport::{Event, EventStream, Grant};

const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// One acquire and its lease.
pub(crate) struct MemoryStream {
    sidecar: MemorySidecar,
    id: ClaimId,
    ttl: Duration,
    max_hold: Option<Duration>,
    phase: Phase,
}

enum Phase {
    Waiting {
        until: Option<Instant>,
        /// The position that was last reported.
        position: Option<u64>,
        timer: Timer,
    },
    /// The lease has no timer. It is renewed when it is polled, so it never expires unobserved.
    Leased {
        granted_at: Instant,
        renew_at: Instant,
    },
    Finished,
}

impl MemoryStream {
    pub(super) fn open(sidecar: MemorySidecar, request: &AcquireRequest) -> Self {
        let now = MemorySidecar::CLOCK.now();
        let until = match request.wait {
            Wait::For(limit) => Some(now + limit),
            Wait::ForDeadHolder => Some(now),
            Wait::Unlimited => None,
        };
        let phase = Phase::Waiting {
            until,
            position: None,
            timer: Timer::new(MemorySidecar::CLOCK),
        };

        let ttl = request.ttl.unwrap_or(DEFAULT_TTL);
        let id = sidecar.table().open_stream(request);
        Self {
            sidecar,
            id,
            ttl: ttl.max(request.min_hold.unwrap_or_default()),
            max_hold: request.max_hold,
            phase,
        }
    }

    /// Returns the next event of a waiter that has tried to get its keys.
    fn advance_waiter(
        &mut self,
        admission: Admission,
        now: Instant,
        cx: &mut Context<'_>,
    ) -> Poll<Event> {
        let Phase::Waiting {
            until,
            position: reported,
            timer,
        } = &mut self.phase
        else {
            return Poll::Pending;
        };

        match admission {
            Admission::Granted {
                keys,
                permit,
                token,
            } => Poll::Ready(Event::Granted(self.grant(keys, permit, token, now))),
            Admission::Refused(error) => Poll::Ready(Event::Refused(error)),
            Admission::Busy { error, .. } if until.is_some_and(|until| until <= now) => {
                Poll::Ready(Event::Refused(error))
            }
            Admission::Busy { position, .. } if *reported != Some(position) => {
                *reported = Some(position);
                Poll::Ready(Event::Queued(position))
            }
            Admission::Busy { ends_at, .. } => match until.iter().chain(&ends_at).min() {
                Some(wake_at) => timer.poll_until(*wake_at, cx).map(|()| Event::Activity),
                None => Poll::Pending,
            },
        }
    }

    fn grant(&mut self, keys: Vec<String>, permit: Option<u32>, token: u64, now: Instant) -> Grant {
        let deadline = self.renew(now, now);
        Grant {
            lease_id: self.id.to_string(),
            tokens: vec![token; keys.len()],
            keys,
            permit,
            ttl: self.ttl,
            expires_in: deadline.since(now),
            deadline,
        }
    }

    /// Schedules the next renewal, and returns the new deadline.
    fn renew(&mut self, granted_at: Instant, now: Instant) -> Instant {
        let renew_at = now + self.ttl / 3;
        self.phase = Phase::Leased {
            granted_at,
            renew_at,
        };

        let deadline = now + self.ttl;
        self.max_hold
            .map_or(deadline, |max_hold| deadline.min(granted_at + max_hold))
    }
}

impl EventStream for MemoryStream {
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        let now = MemorySidecar::CLOCK.now();
        let end = self.sidecar.table().watch(self.id, cx.waker());

        let event = match (&self.phase, end) {
            (Phase::Finished, _) => return Poll::Ready(None),
            (_, Some(lost)) => Poll::Ready(Event::Ended(lost)),
            (Phase::Waiting { .. }, None) => {
                let admission = self.sidecar.table().admit(self.id, now);
                self.advance_waiter(admission, now, cx)
            }
            (Phase::Leased { renew_at, .. }, None) if now < *renew_at => Poll::Pending,
            (&Phase::Leased { granted_at, .. }, None) => {
                Poll::Ready(Event::Extended(self.renew(granted_at, now)))
            }
        };

        if matches!(event, Poll::Ready(Event::Refused(_) | Event::Ended(_))) {
            self.phase = Phase::Finished;
        }
        event.map(Some)
    }
}

impl Drop for MemoryStream {
    fn drop(&mut self) {
        self.sidecar.table().close_stream(self.id);
    }
}
