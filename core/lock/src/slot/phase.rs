//! What a slot has at the backend: nothing, a pending attempt, or a hold.

use std::time::Duration;

use crate::{
    backend::{HoldGrant, RemoteWaiter},
    lease::{LockMode, QueueOrder},
    name::{HoldId, Owner},
    time::{Deadline, Instant, Ttl},
    token::{BackendToken, FencingToken},
};

/// The state of a slot with respect to the backend.
#[derive(Clone, Debug)]
pub(super) enum Phase {
    /// The slot has neither a hold nor a queue entry.
    Free {
        /// The earliest time for the next attempt, if the previous one failed.
        retry_at: Option<Instant>,
    },
    /// An acquire is in flight.
    Asking(AttemptState),
    /// The attempt is waiting to repeat its acquire. Either it has a queue entry, or its last
    /// acquire failed and it may have been granted.
    Waiting {
        attempt: AttemptState,
        /// When to repeat the acquire if no hint arrives first.
        ask_at: Instant,
        /// The number of queue entries ahead of this one, as last reported by the backend.
        ahead: Option<u32>,
    },
    /// The slot has a hold, valid until its deadline.
    Holding(Hold),
    /// A release is in flight.
    Releasing {
        /// The attempt whose hold is being released.
        hold: AttemptState,
        /// The attempt for the next local waiter, if the same call includes its acquire.
        next: Option<AttemptState>,
    },
    /// An attempt may have left a hold or a queue entry at the backend, which the slot is removing.
    Abandoning {
        attempt: AttemptState,
        /// When to stop calling the backend, because all effects of the attempt have expired by
        /// then.
        until: Instant,
        /// When to send the next abandon call.
        ask_at: Instant,
        /// The number of abandon calls that failed or returned `Unsettled`.
        failures: u32,
        /// The attempt to resume afterwards. It may already have a queue entry.
        then: Option<AttemptState>,
    },
}

/// How long a try-lock waits for a conflicting hold, whose release may not have reached the server
/// yet. If two round trips take longer than this, it waits that long instead.
pub(super) const LOOK: Duration = Duration::from_millis(10);

/// The minimum time that a try-lock waits for a conflicting hold that may be idle, so that the
/// other sidecar can release it. The Prompt release invariant allows twice this time.
pub(super) const IDLE_LOOK: Duration = Duration::from_millis(50);

/// How many round trips a try-lock waits for a hold that may be idle, if that is longer than
/// [`IDLE_HOLD_GRACE`]. The handover itself takes five.
pub(super) const HAND_OVER: u32 = 8;

/// The maximum time that a try-lock waits for a hold that may be idle.
pub(super) const MAX_IDLE_LOOK: Duration = Duration::from_millis(500);

/// An attempt to acquire the key. All of its backend calls use the same id.
#[derive(Clone, Debug)]
pub(super) struct AttemptState {
    pub(super) id: HoldId,
    pub(super) mode: LockMode,
    /// The ttl sent with each call. It never decreases, because calls may arrive out of order and a
    /// late one must not shorten the hold.
    pub(super) ttl: Ttl,
    pub(super) owner: Owner,
    /// When the attempt's waiter arrived. The queue entry is backdated to this instant.
    pub(super) arrived: Instant,
    /// The policy's order, with one exception: after the slot has released a hold for a remote
    /// waiter, the next attempt uses `Fifo`, so that it cannot overtake that waiter.
    pub(super) order: QueueOrder,
    /// Whether the attempt requests a queue entry. Once set, this stays set.
    pub(super) is_placed: bool,
    /// Whether the hold may be retained: this sidecar used the key recently, and no other sidecar
    /// has used it since.
    pub(super) may_idle: bool,
    /// How long the queue entry lasts after each call.
    pub(super) keep: Duration,
    /// When the attempt's last acquire or renewal started.
    pub(super) called: Instant,
    /// The sequence number of the last acquire, counted from 0.
    pub(super) request: u32,
    /// The start of the earliest acquire that may have been granted. The token cannot have been
    /// assigned before this instant.
    pub(super) first_called: Instant,
    /// The number of consecutive acquires that failed or found the key busy.
    pub(super) failures: u32,
    /// Whether any acquire ended with an unknown outcome. That request may still reach the backend,
    /// so the attempt must end with an abandon call instead of a plain release.
    pub(super) has_unanswered_acquire: bool,
    /// When the `minHold` of the hold's last lease ends.
    pub(super) rests_until: Instant,
}

impl AttemptState {
    /// Returns the instant by which every effect of this attempt has expired at the backend.
    ///
    /// An unanswered call may arrive up to one ttl late, and a queue entry may be granted the key
    /// until the entry expires. In both cases the resulting hold lasts for another ttl.
    pub(super) fn gone_at(&self) -> Instant {
        let ttl = self.ttl.as_duration();
        self.called.saturating_add(ttl.max(self.keep) + ttl)
    }

    /// Returns the phase that abandons this attempt immediately, and then resumes `next`.
    pub(super) fn abandoned(self, now: Instant, then: Option<Self>) -> Phase {
        self.abandoned_at(now, then)
    }

    /// Returns the phase that abandons this attempt, and then resumes `next`. The first call is
    /// sent at `next_call_at` or at the end of `minHold`, whichever is later.
    pub(super) fn abandoned_at(self, ask_at: Instant, then: Option<Self>) -> Phase {
        let until = self.gone_at();
        let ask_at = ask_at.max(self.rests_until);
        Phase::Abandoning {
            attempt: self,
            until,
            ask_at,
            failures: 0,
            then,
        }
    }
}

/// This sidecar's ownership of the key at the backend.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    /// The attempt that acquired the hold.
    pub(super) attempt: AttemptState,
    pub(super) token: BackendToken,
    pub(super) session: u64,
    pub(super) deadline: Deadline,
    /// The ttl of the last successful acquire or renewal.
    pub(super) ttl: Ttl,
    /// How long the server keeps the hold after that call. This is `ttl`, unless the server
    /// reported a shorter time.
    pub(super) kept: Duration,
    /// The number of leases that were granted under the current token.
    pub(super) served: u16,
    /// The number of leases granted while a remote waiter was waiting.
    pub(super) passes: u8,
    /// Whether the leases are reported as uncertain, because a renewal failed or the session ended.
    pub(super) is_uncertain: bool,
    /// The time of the last event after which the backend may have lost the hold. A successful
    /// renewal that started no earlier clears it.
    pub(super) doubted: Option<Instant>,
    /// The start of the earliest call that may have assigned the token. A shared lease that was
    /// requested later needs a new token, because other sidecars may have been granted larger ones
    /// since.
    pub(super) token_since: Instant,
    /// Whether the renewal in flight requests a new token.
    pub(super) is_token_awaited: bool,
    pub(super) renew_at: Instant,
    pub(super) renew_failures: u32,
    /// The number of renewals that ended with an unknown outcome. They may still reach the backend
    /// and extend the hold, even after a later renewal has completed.
    pub(super) unanswered_renewals: u32,
    /// When the last lease ended, or when the hold was acquired if no lease has ended yet.
    pub(super) idle_since: Instant,
    /// Whether the hold is kept after its last lease ends (rule: Retention).
    pub(super) is_retained: bool,
}

impl Hold {
    pub(super) fn new(now: Instant, attempt: AttemptState, granted: HoldGrant) -> Self {
        let HoldGrant {
            token,
            previous: _,
            session,
            valid_for,
            wanted: _,
        } = granted;

        Self {
            deadline: Deadline::within(attempt.called, attempt.ttl, valid_for),
            ttl: attempt.ttl,
            kept: kept(attempt.ttl, valid_for),
            renew_at: renewal(attempt.id, attempt.called, kept(attempt.ttl, valid_for)),
            token_since: attempt.first_called,
            attempt,
            token,
            session,
            served: 0,
            passes: 0,
            is_uncertain: false,
            doubted: None,
            is_token_awaited: false,
            renew_failures: 0,
            unanswered_renewals: 0,
            idle_since: now,
            is_retained: false,
        }
    }

    /// Returns the fencing token for the next lease, or `None` if the hold has used all of its
    /// tokens.
    pub(super) fn next_token(&self) -> Option<FencingToken> {
        self.token.lease(self.served)
    }

    /// Applies a successful renewal that started at `started_at`. `token` is the new token, if the
    /// backend assigned one. For `valid_for`, see [`HoldGrant::valid_for`].
    pub(super) fn extended(
        &mut self,
        called: Instant,
        token: Option<BackendToken>,
        valid_for: Option<Duration>,
    ) {
        // The deadline never moves back: the renewal may rely on a shared heartbeat that is older
        // than this hold's previous call.
        let deadline = Deadline::within(called, self.attempt.ttl, valid_for);
        self.deadline = self.deadline.max(deadline);
        self.ttl = self.attempt.ttl;
        self.kept = kept(self.attempt.ttl, valid_for);
        self.renew_at = renewal(self.attempt.id, called, self.kept);
        self.renew_failures = 0;

        // A renewal cannot confirm the hold if it started before the hold became unconfirmed. In
        // that case another renewal is due immediately.
        self.doubted = self.doubted.filter(|since| *since > called);
        self.renew_at = self.doubted.unwrap_or(self.renew_at);
        self.is_uncertain &= self.doubted.is_some();

        if let Some(token) = token {
            self.token = token;
            self.served = 0;
        }
        if token.is_some() || std::mem::take(&mut self.is_token_awaited) {
            // If a token was requested but none was returned, the backend does not order shared
            // tokens across sidecars, and the old token remains usable.
            self.token_since = called;
        }
    }

    /// Records that the backend may have lost the hold, and schedules an immediate renewal.
    pub(super) fn doubt(&mut self, now: Instant) {
        self.doubted = Some(now);
        self.renew_at = now;
    }

    /// Returns whether the hold needs a new token before it can serve a waiter that arrived at
    /// `arrived_at` (rule: Tokens).
    pub(super) fn is_token_old(&self, arrived: Instant) -> bool {
        self.attempt.mode == LockMode::Shared && arrived > self.token_since
    }

    /// Returns the longest validity that a renewal can give to a lease with this `ttl`.
    pub(super) fn reach(&self, ttl: Ttl) -> Duration {
        Deadline::validity(ttl).min(self.kept)
    }

    /// Returns whether a lease with this `ttl` can be granted without renewing the hold first. The
    /// hold's ttl must be at least as long, and at least half of [`Hold::max_validity`] must
    /// remain.
    pub(super) fn is_fresh_for(&self, now: Instant, ttl: Ttl) -> bool {
        self.ttl >= ttl && self.deadline.remaining(now) >= self.reach(ttl) / 2
    }

    /// Returns whether less than an eighth of the hold's validity remains. A renewal might then
    /// complete after the deadline, which would leave the local waiters with neither a hold nor a
    /// queue entry.
    pub(super) fn is_ending(&self, now: Instant) -> bool {
        self.deadline.remaining(now) < self.reach(self.attempt.ttl) / 8
    }
}

/// Returns when to renew a hold: slightly less than a third of `server_ttl` after `started_at`.
///
/// The result is rounded down to a grid, so that holds with similar ttls are renewed together. The
/// grid's step is a power of two in milliseconds, at most 1/32 of `server_ttl`. Each process shifts
/// the grid by its own offset, because all sidecars on a machine share one clock and would
/// otherwise renew at the same time.
fn renewal(hold: HoldId, called: Instant, kept: Duration) -> Instant {
    let most = u64::try_from(kept.as_millis() / 32).unwrap_or(u64::MAX);
    let grain = most.checked_ilog2().map_or(0, |bits| 1 << bits);
    let phase = hold.process() % grain.max(1);

    called
        .saturating_add(kept / 3)
        .round_down(Duration::from_millis(grain), Duration::from_millis(phase))
}

/// Returns how long the server keeps a hold: `valid_for` if it reported one, but at most `ttl`.
fn kept(ttl: Ttl, valid_for: Option<Duration>) -> Duration {
    valid_for.map_or(ttl.as_duration(), |valid_for| {
        valid_for.min(ttl.as_duration())
    })
}

/// The oldest waiter of another sidecar that this slot knows about.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remote {
    pub(super) mode: LockMode,
    /// When the waiter arrived, converted to this machine's clock.
    pub(super) since: Instant,
    /// When this sidecar last learned that a remote waiter exists.
    pub(super) noted: Instant,
}

impl Remote {
    pub(super) fn new(now: Instant, mode: LockMode, age: Duration) -> Self {
        Self {
            mode,
            since: now.saturating_sub(age),
            noted: now,
        }
    }

    /// Creates the state from the response to a call that started at `started_at`.
    ///
    /// The backend measured the waiter's age at some point during the call. This assumes the
    /// earliest such point, because a later one could let younger local waiters overtake. If the
    /// order is unclear, the slot thus yields and lets the backend decide.
    pub(super) fn answered(now: Instant, called: Instant, wanted: RemoteWaiter) -> Self {
        Self {
            noted: now,
            ..Self::new(called, wanted.mode, wanted.age)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::HoldIdGenerator;

    /// Simulates one acquire per millisecond for `span_ms`, and returns the number of distinct
    /// instants at which those holds are renewed.
    fn renewals(process: u64, kept: Duration, span: u64) -> usize {
        let mut ids = HoldIdGenerator::new(process, 1);
        let mut instants = std::collections::BTreeSet::new();

        for millis in 0..span {
            let called = Instant::from_nanos(77_777_777_777 + millis * 1_000_000);
            let at = renewal(ids.next_id(), called, kept);
            let after = at.saturating_since(called);
            assert!(
                after <= kept / 3 && after >= kept * 9 / 32,
                "{after:?} of {kept:?}"
            );
            instants.insert(at);
        }

        instants.len()
    }

    #[test]
    fn holds_are_renewed_together() {
        for process in [0, 1, 77, u64::MAX] {
            assert!(renewals(process, Duration::from_secs(10), 10_000) <= 41);
            assert!(renewals(process, Duration::from_millis(100), 1_000) <= 501);
        }
    }
}
