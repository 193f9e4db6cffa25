//! The steps of a plan, which are the world's external inputs: actions of callers, and injected
//! faults.

use std::time::Duration;

use pawl_lock::{
    LossReason, Ttl,
    backend::ErrorCategory,
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{Backoff, NewWaiter, RenewId, ShutdownMode, SlotConfig, SlotEvent, WaiterId},
};

use crate::{
    run::{Happening, LATENCY, Notices, Waiting, World},
    server::owner,
};

/// One step of a plan.
///
/// `sidecar` is the index of a sidecar. `pick` selects one of the waiters or leases that exist when
/// the step runs, modulo their number. If there is none, the step does nothing.
#[derive(Clone, Debug)]
pub(crate) enum Do {
    Acquire {
        sidecar: usize,
        shared: bool,
        ttl_ms: u64,
        wait_ms: u64,
        manual: bool,
        max_hold_ms: u64,
    },
    /// A waiting caller disconnects.
    Cancel {
        pick: usize,
    },
    Release {
        pick: usize,
        confirm: bool,
    },
    Renew {
        pick: usize,
        ttl_ms: Option<u64>,
    },
    Revoke {
        pick: usize,
    },
    /// Suspends the sidecar's process for `ms` milliseconds.
    Pause {
        sidecar: usize,
        ms: u64,
    },
    /// Injects a fault into the sidecar's next backend call.
    Fate {
        sidecar: usize,
        fate: Fate,
    },
    /// Changes how the server's notifications reach the sidecar from now on.
    Notices {
        sidecar: usize,
        notices: Notices,
    },
    Drain {
        sidecar: usize,
    },
    Shutdown {
        sidecar: usize,
        /// Selects [`ShutdownMode::Expire`] instead of [`ShutdownMode::Release`].
        is_lapsing: bool,
    },
    /// The lease's owner opens or closes a stream.
    Attach {
        pick: usize,
        is_attached: bool,
    },
    /// The owner reads the state of its lease, which reports the current expiry to it.
    Look {
        pick: usize,
    },
    Reconnect {
        sidecar: usize,
    },
}

/// A fault that affects one backend call. Delays are in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fate {
    RequestLost,
    AnswerLost,
    RequestLate(u64),
    AnswerLate(u64),
    /// The server rejects the call with an error of this category.
    Refused(ErrorCategory),
}

impl World {
    /// Executes one step of the plan.
    pub(crate) fn act(&mut self, what: Do) {
        match what {
            Do::Acquire {
                sidecar,
                shared,
                ttl_ms,
                wait_ms,
                manual,
                max_hold_ms,
            } => {
                self.made += 1;
                let waiter = WaiterId(self.made);
                let mode = if shared {
                    LockMode::Shared
                } else {
                    LockMode::Exclusive
                };
                let acquire = NewWaiter {
                    waiter,
                    mode,
                    ttl: Ttl::try_new(Duration::from_millis(ttl_ms)).expect("the ttl is in range"),
                    wait_until: self.now.saturating_add(Duration::from_millis(wait_ms)),
                    renew: if manual {
                        RenewMode::Manual
                    } else {
                        RenewMode::Auto
                    },
                    max_hold: Duration::from_millis(max_hold_ms),
                    is_attached: false,
                    owner: owner(),
                    may_retain: true,
                };

                let waiting = Waiting {
                    sidecar,
                    since: self.now,
                    mode,
                    can_wait: wait_ms > 0,
                    until: self.now.saturating_add(Duration::from_millis(wait_ms)),
                };
                self.waiters.insert(waiter, waiting);

                self.give(sidecar, SlotEvent::Acquire(acquire));
            }
            Do::Cancel { pick } => {
                if let Some(id) = picked(self.waiters.keys(), pick) {
                    let sidecar = self
                        .waiters
                        .remove(&id)
                        .expect("the picked waiter exists")
                        .sidecar;
                    self.sidecars[sidecar].left_at = self.now;

                    // Its queue entry may remain until the call in flight has finished and an
                    // abandon call has reached the server.
                    self.used = self.used.max(self.now.saturating_add(LATENCY * 3));

                    // A grant can race with the disconnect only while the sidecar is suspended,
                    // because it has not processed the cancellation yet.
                    if self.is_suspended(sidecar) {
                        self.left.insert(id);
                    } else {
                        self.gone.insert(id);
                    }

                    self.give(sidecar, SlotEvent::Cancel(id));
                }
            }
            Do::Release { pick, confirm } => {
                if let Some((sidecar, lease)) = picked(self.leases.keys(), pick) {
                    self.leases.remove(&(sidecar, lease));
                    self.promises.remove(&(sidecar, lease));
                    self.give(sidecar, SlotEvent::Release { lease, confirm });
                }
            }
            Do::Renew { pick, ttl_ms } => {
                if let Some((sidecar, lease)) = picked(self.leases.keys(), pick) {
                    self.made += 1;
                    let id = RenewId(self.made);
                    let ttl = ttl_ms.map(|ms| {
                        Ttl::try_new(Duration::from_millis(ms)).expect("the ttl is in range")
                    });

                    self.sidecars[sidecar].renewals.insert(id, lease);
                    self.give(sidecar, SlotEvent::Renew { lease, id, ttl });
                }
            }
            Do::Revoke { pick } => {
                if let Some((sidecar, lease)) = picked(self.leases.keys(), pick) {
                    self.give(
                        sidecar,
                        SlotEvent::Revoke {
                            lease,
                            reason: LossReason::Sibling,
                        },
                    );
                }
            }
            Do::Pause { sidecar, ms } => {
                let until = self.now.saturating_add(Duration::from_millis(ms));
                let paused = &mut self.sidecars[sidecar].paused_until;
                *paused = (*paused).max(until);
                self.at(Duration::from_millis(ms), Happening::Resume { sidecar });
            }
            Do::Fate { sidecar, fate } => self.sidecars[sidecar].fate = Some(fate),
            Do::Notices { sidecar, notices } => self.sidecars[sidecar].notices = notices,
            Do::Drain { sidecar } => {
                self.give(sidecar, SlotEvent::Drain(LossReason::PolicyRemoved));
            }
            Do::Shutdown {
                sidecar,
                is_lapsing,
            } => {
                let farewell = if is_lapsing {
                    ShutdownMode::Expire
                } else {
                    ShutdownMode::Release
                };

                self.give(sidecar, SlotEvent::Shutdown(farewell));
            }
            Do::Attach { pick, is_attached } => {
                if let Some((sidecar, lease)) = picked(self.leases.keys(), pick)
                    && !self.is_suspended(sidecar)
                {
                    if let Some(promise) = self.promises.get_mut(&(sidecar, lease)) {
                        promise.is_attached = is_attached;
                    }
                    self.give(sidecar, SlotEvent::Attach { lease, is_attached });
                }
            }
            Do::Look { pick } => {
                if let Some((sidecar, lease)) = picked(self.leases.keys(), pick)
                    && !self.is_suspended(sidecar)
                {
                    self.give(sidecar, SlotEvent::Touch(lease));

                    let slot = &mut self.sidecars[sidecar].slot;
                    if let Some(view) = slot.lease(self.now, lease) {
                        slot.record_reported_expiry(lease, view.deadline);
                        self.promise(sidecar, lease, view.deadline);
                    }
                }
            }
            Do::Reconnect { sidecar } => self.give(sidecar, SlotEvent::Reconnected),
        }
    }
}

/// Returns the item at index `pick`, modulo the number of items.
fn picked<'a, T: Copy + 'a>(
    mut from: impl ExactSizeIterator<Item = &'a T>,
    pick: usize,
) -> Option<T> {
    let count = from.len();
    if count == 0 {
        None
    } else {
        from.nth(pick % count).copied()
    }
}

/// Returns a configuration with short timeouts and backoffs, so that faults play out within
/// seconds.
pub(crate) fn terms(
    order: QueueOrder,
    lock_delay_ms: u64,
    retain_ms: u64,
    poll_ms: u64,
) -> SlotConfig {
    SlotConfig {
        order,
        lock_delay: Duration::from_millis(lock_delay_ms),
        retain: Duration::from_millis(retain_ms),
        idle: None,
        retry: Backoff {
            initial: Duration::from_millis(20),
            max: Duration::from_millis(500),
            factor: 2,
            is_jittered: true,
        },
        poll_interval: Duration::from_millis(poll_ms),
        call_timeout: Duration::from_millis(300),
    }
}
