//! The invariants of the world, checked at every instant.

use std::time::Duration;

use pawl_lock::{
    Deadline, Instant, LeaseRef, LeaseState,
    lease::{LeaseGrant, QueueOrder},
    slot::{AcquireRefusal, SlotEvent, WaiterId},
};

use crate::run::{LATENCY, Promise, Waiting, World, sidecar_of};

impl World {
    pub(crate) fn granted(&mut self, number: usize, waiter: WaiterId, grant: &LeaseGrant) {
        self.grants += 1;
        assert!(
            !self.sidecars[number].is_draining,
            "a draining sidecar grants nothing"
        );
        assert!(
            !self.gone.contains(&waiter),
            "a waiter that left gets no lease"
        );
        if self.left.remove(&waiter) {
            let is_asleep = self.now < self.sidecars[number].paused_until;
            assert!(
                !is_asleep,
                "a grant can only race with the disconnection if it was requested before"
            );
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
            .expect("each waiter is answered once");
        assert_eq!(waiting.mode, grant.mode);
        assert!(!grant.deadline.has_passed(self.now), "a grant is valid");
        let token = grant.token.get();
        assert!(!self.tokens.contains_key(&token), "tokens are unique");
        let earlier = self.tokens.iter().filter(|(_, (mode, answered))| {
            !mode.is_compatible(grant.mode) || *answered < waiting.since
        });
        let highest = earlier.map(|(token, _)| *token).max().unwrap_or(0);
        assert!(token > highest, "tokens climb: {token} after {highest}");
        self.tokens.insert(token, (grant.mode, self.now));
        let quiet = self
            .quiet
            .iter()
            .find(|(_, mode, until)| self.now < *until && !mode.is_compatible(grant.mode));
        assert!(
            quiet.is_none(),
            "the lock delay follows each loss: {quiet:?} at {:?}",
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
        let slack = LATENCY * 4;
        // A hold that was granted to the place of a caller who leaves goes to the next waiter of its sidecar.
        let is_in_order = self.sidecars[number].left_at.saturating_add(slack) < self.now;
        if self.is_strict && self.order == QueueOrder::Fifo && waiting.can_wait && is_in_order {
            // The older waiters have had time to reach the backend.
            let passed = self.waiters.values().find(|other| {
                other.can_wait
                    && (self.asked_since(other))
                        .is_some_and(|since| since.saturating_add(slack) < waiting.since)
                    && !other.mode.is_compatible(waiting.mode)
            });
            assert!(
                passed.is_none(),
                "first come, first served: {passed:?} before {waiting:?}"
            );
        }
    }

    /// Since when a waiter can have a place at the backend: an older try-lock of its sidecar is answered first.
    fn asked_since(&self, waiting: &Waiting) -> Option<Instant> {
        let is_behind = self.waiters.values().any(|other| {
            !other.can_wait && other.sidecar == waiting.sidecar && other.since <= waiting.since
        });
        let left_at = self.sidecars[waiting.sidecar].left_at;
        (!is_behind).then_some(waiting.since.max(left_at))
    }

    /// Notes that the owner of a lease received `deadline`.
    pub(crate) fn promise(&mut self, number: usize, lease: LeaseRef, deadline: Deadline) {
        if let Some(promise) = self.promises.get_mut(&(number, lease)) {
            let until = deadline.instant();
            assert!(
                until >= promise.until,
                "the promised expiry never moves back"
            );
            promise.until = until;
            promise.reach = promise.reach.max(until);
        }
    }

    /// Handles the loss of a lease: an owner on a stream is notified, any other relies on the expiry that it received.
    pub(crate) fn lost(&mut self, number: usize, lease: LeaseRef) {
        // A hold that expires while a call is in flight is abandoned, and the sidecar's waiters queue only then.
        self.is_strict &= self.sidecars[number].calls.is_empty();
        let Some(promise) = self.promises.get(&(number, lease)).copied() else {
            return;
        };
        if promise.is_attached {
            self.promises.remove(&(number, lease));
        }
        if !self.lock_delay.is_zero() {
            // The sidecar leaves the hold to the server, which begins the lock delay when the hold expires there: a
            // little later than the lease.
            self.used = self.used.max(self.server.quiet_by());
        }
        let lost = self.now.min(promise.reach);
        let until = lost.saturating_add(self.lock_delay);
        self.quiet.push((number, promise.mode, until));
    }

    /// Released means free: a try-lock is refused only if the key was in use or requested since the try-lock was made.
    pub(crate) fn refused(&self, waiting: Option<&Waiting>, refusal: &AcquireRefusal) {
        if let (Some(waiting), AcquireRefusal::Held { .. }) = (waiting, refusal) {
            assert!(
                self.now >= waiting.until,
                "refused although it has time left: {waiting:?}"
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

    /// If the answer to an acquire is lost, the server may have a hold that its slot does not know of. While callers
    /// wait, the slot must remove that hold within the backoff, and not only when the ttl has passed.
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
                "sidecar {number} waits for its own hold since {since:?}: {:?}",
                self.sidecars[number].slot
            );
        }
    }

    /// One believer: checks what each sidecar would answer now, including a suspended one that answers when it resumes.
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
                    "promised leases never conflict: {one:?} {promise:?} and {other:?} {other_promise:?} at {:?}",
                    self.now
                );
            }
        }
        for (index, (one, mode)) in believed.iter().enumerate() {
            for (other, other_mode) in &believed[index + 1..] {
                assert!(
                    mode.is_compatible(**other_mode),
                    "two believers at {:?}: {one:?} {other:?}",
                    self.now
                );
            }
        }
    }
}
