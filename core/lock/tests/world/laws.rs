//! The invariants that the world checks after every event, and the bookkeeping that they need.

use std::time::Duration;

use pawl_lock::{
    Deadline, Instant, LeaseRef, LeaseState,
    lease::{LeaseGrant, QueueOrder},
    slot::{AcquireRefusal, SlotEvent, WaiterId},
};

use crate::run::{LATENCY, Promise, Waiting, World, sidecar_of};

impl World {
    /// Checks that a grant is allowed, and records the new lease.
    pub(crate) fn granted(&mut self, number: usize, waiter: WaiterId, grant: &LeaseGrant) {
        self.grants += 1;
        assert!(
            !self.sidecars[number].is_draining,
            "a draining sidecar must not grant a lease"
        );
        assert!(
            !self.gone.contains(&waiter),
            "a cancelled waiter must not get a lease"
        );

        // If the grant raced with the caller's disconnect, release the lease as the engine would.
        if self.left.remove(&waiter) {
            let is_asleep = self.now < self.sidecars[number].paused_until;
            assert!(!is_asleep, "a suspended sidecar must not grant a lease");
            self.give(
                number,
                SlotEvent::Release {
                    lease: grant.lease,
                    confirm: false,
                },
            );
            return;
        }

        let waiting = self
            .waiters
            .remove(&waiter)
            .expect("each waiter must get exactly one response");
        assert_eq!(waiting.mode, grant.mode);
        assert!(
            !grant.deadline.has_passed(self.now),
            "a granted lease must still be valid"
        );

        // The token must exceed those of all conflicting leases, and of all leases that were
        // granted before this caller arrived (invariant: Increasing tokens).
        let token = grant.token.get();
        assert!(!self.tokens.contains_key(&token), "tokens must be unique");
        let earlier = self.tokens.iter().filter(|(_, (mode, answered))| {
            !mode.is_compatible(grant.mode) || *answered < waiting.since
        });
        let highest = earlier.map(|(token, _)| *token).max().unwrap_or(0);
        assert!(
            token > highest,
            "tokens must increase: {token} after {highest}"
        );
        self.tokens.insert(token, (grant.mode, self.now));

        let quiet = self
            .quiet
            .iter()
            .find(|(_, mode, until)| self.now < *until && !mode.is_compatible(grant.mode));
        assert!(
            quiet.is_none(),
            "granted during a lock delay: {quiet:?} at {:?}",
            self.now
        );

        self.leases.insert((number, grant.lease), grant.mode);
        let promise = Promise {
            mode: grant.mode,
            until: grant.deadline.instant(),
            reach: grant.deadline.instant(),
            is_attached: false,
        };
        self.promises.insert((number, grant.lease), promise);

        // Check the FIFO order. There is one exception: a hold that was handed over to a caller who
        // has just left goes to the next waiter of the same sidecar.
        let slack = LATENCY * 4;
        let is_in_order = self.sidecars[number].left_at.saturating_add(slack) < self.now;
        if self.is_strict && self.order == QueueOrder::Fifo && waiting.can_wait && is_in_order {
            // Only waiters that have had time to reach the backend's queue count as overtaken.
            let passed = self.waiters.values().find(|other| {
                other.can_wait
                    && self
                        .asked_since(other)
                        .is_some_and(|since| since.saturating_add(slack) < waiting.since)
                    && !other.mode.is_compatible(waiting.mode)
            });
            assert!(
                passed.is_none(),
                "FIFO order violated: {passed:?} was overtaken by {waiting:?}"
            );
        }
    }

    /// Returns since when a waiter can have had a queue entry at the backend. Returns `None` while
    /// it is behind an older try-lock of the same sidecar, which gets its response first.
    fn asked_since(&self, waiting: &Waiting) -> Option<Instant> {
        let is_behind = self.waiters.values().any(|other| {
            !other.can_wait && other.sidecar == waiting.sidecar && other.since <= waiting.since
        });
        let left_at = self.sidecars[waiting.sidecar].left_at;

        (!is_behind).then_some(waiting.since.max(left_at))
    }

    /// Records that `deadline` was reported to the owner of a lease.
    pub(crate) fn promise(&mut self, number: usize, lease: LeaseRef, deadline: Deadline) {
        if let Some(promise) = self.promises.get_mut(&(number, lease)) {
            let until = deadline.instant();
            assert!(
                until >= promise.until,
                "a reported expiry must never decrease"
            );

            promise.until = until;
            promise.reach = promise.reach.max(until);
        }
    }

    /// Records the loss of a lease. An owner with a stream is notified immediately, while any other
    /// owner keeps relying on its reported expiry.
    pub(crate) fn lost(&mut self, number: usize, lease: LeaseRef) {
        // If a hold expires while a call is in flight, the slot abandons it, and its waiters join
        // the backend's queue only afterwards. They may be overtaken in the meantime.
        self.is_strict &= self.sidecars[number].calls.is_empty();

        let Some(promise) = self.promises.get(&(number, lease)).copied() else {
            return;
        };
        if promise.is_attached {
            self.promises.remove(&(number, lease));
        }

        if !self.lock_delay.is_zero() {
            // The slot lets the hold expire at the server, which starts the lock delay only then.
            // That is slightly later than the end of the lease.
            self.used = self.used.max(self.server.quiet_by());
        }

        let lost = self.now.min(promise.reach);
        let until = lost.saturating_add(self.lock_delay);
        self.quiet.push((number, promise.mode, until));
    }

    /// Checks that a refusal is justified. A try-lock may be refused only if the key has been in
    /// use or requested since the try-lock arrived (invariant: Prompt release).
    pub(crate) fn refused(&self, waiting: Option<&Waiting>, refusal: &AcquireRefusal) {
        if let (Some(waiting), AcquireRefusal::Held { .. }) = (waiting, refusal) {
            assert!(
                self.now >= waiting.until,
                "refused before its timeout: {waiting:?}"
            );
        }

        if let Some(waiting) = waiting
            && self.is_strict
            && self.promises.is_empty()
            && self.waiters.is_empty()
        {
            assert!(
                self.used >= waiting.since,
                "free since {:?}, and refused at {:?}: {waiting:?}",
                self.used,
                self.now
            );
        }
    }

    /// Checks that no slot waits for its own hold.
    ///
    /// If the response to an acquire is lost, the server may have a hold that the slot does not
    /// know about. While callers are waiting, the slot must resolve this within its backoff,
    /// instead of waiting for the ttl to pass.
    pub(crate) fn check_unknown_holds(&mut self) {
        let limit = Duration::from_millis(700) + self.poll + self.lock_delay;

        for number in 0..self.sidecars.len() {
            let has_hold = self
                .server
                .holders(self.now)
                .any(|hold| sidecar_of(hold) == number);
            let view = self.sidecars[number].slot.view(self.now);
            let has_unknown_hold =
                has_hold && !view.is_held && view.waiters > 0 && !self.is_suspended(number);

            let since = &mut self.sidecars[number].unknown_hold_since;
            if !has_unknown_hold {
                *since = None;
                continue;
            }

            let since = *since.get_or_insert(self.now);
            assert!(
                self.now.saturating_since(since) < limit,
                "sidecar {number} has been waiting for its own hold since {since:?}: {:?}",
                self.sidecars[number].slot
            );
        }
    }

    /// Checks that no two owners have conflicting leases (invariants: Mutual exclusion, Reported
    /// expiries are binding).
    ///
    /// This covers both the reported expiries and the state that each slot would report now. It
    /// includes suspended sidecars, which could report that state as soon as they resume.
    pub(crate) fn check(&self) {
        let believed: Vec<_> = self
            .leases
            .iter()
            .filter(|((sidecar, lease), _)| {
                let view = self.sidecars[*sidecar].slot.lease(self.now, *lease);
                view.is_some_and(|view| {
                    matches!(view.state, LeaseState::Held | LeaseState::Uncertain)
                })
            })
            .collect();
        let promised: Vec<_> = self
            .promises
            .iter()
            .filter(|(_, promise)| self.now < promise.until)
            .collect();

        for (index, (one, promise)) in promised.iter().enumerate() {
            for (other, other_promise) in &promised[index + 1..] {
                assert!(
                    promise.mode.is_compatible(other_promise.mode),
                    "reported expiries overlap: {one:?} {promise:?} and {other:?} {other_promise:?} at {:?}",
                    self.now
                );
            }
        }

        for (index, (one, mode)) in believed.iter().enumerate() {
            for (other, other_mode) in &believed[index + 1..] {
                assert!(
                    mode.is_compatible(**other_mode),
                    "two holders at {:?}: {one:?} {other:?}",
                    self.now
                );
            }
        }
    }
}
