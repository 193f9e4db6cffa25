//! The steps of a plan, which are the world's external inputs: actions of callers, and injected
//! faults.

use std::time::Duration;

use pawl_lock::{
    LossReason, Ttl,
    backend::ErrorCategory,
    lease::{LeaseKind, LockMode, QueueOrder, RenewMode},
    slot::{Backoff, NewWaiter, RenewId, SlotConfig, SlotEvent, WaiterId},
};

use crate::{
    server::owner,
    simulation::{LATENCY, NotificationDelivery, WaitingCaller, World, WorldEvent},
};

/// One step of a plan.
///
/// `sidecar` is the index of a sidecar. `pick` selects one of the waiters or leases that exist when
/// the step runs, modulo their number. If there is none, the step does nothing.
#[derive(Clone, Debug)]
pub(crate) enum PlanStep {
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
    },
    Renew {
        pick: usize,
        ttl_ms: Option<u64>,
    },
    Revoke {
        pick: usize,
        is_broken: bool,
    },
    /// Another sidecar breaks a lease, and the response has to stay for `response_ms`.
    RemoteBreak {
        pick: usize,
        response_ms: u64,
    },
    /// Suspends the sidecar's process for `ms` milliseconds.
    Suspend {
        sidecar: usize,
        ms: u64,
    },
    /// Injects a fault into the sidecar's next backend call.
    InjectFault {
        sidecar: usize,
        fault: CallFault,
    },
    /// Changes how the server's notifications reach the sidecar from now on.
    SetDelivery {
        sidecar: usize,
        delivery: NotificationDelivery,
    },
    Drain {
        sidecar: usize,
    },
    Shutdown {
        sidecar: usize,
    },
    /// The lease's owner opens or closes a stream.
    Attach {
        pick: usize,
        is_attached: bool,
    },
    /// The owner reads the state of its lease, which reports the current expiry to it.
    Inspect {
        pick: usize,
    },
    Reconnect {
        sidecar: usize,
    },
}

/// A fault that affects one backend call. Delays are in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallFault {
    RequestLost,
    ResponseLost,
    RequestLate(u64),
    ResponseLate(u64),
    /// The server rejects the call with an error of this category.
    Rejected(ErrorCategory),
}

impl World {
    /// Executes one step of the plan.
    pub(crate) fn execute_step(&mut self, step: PlanStep) {
        match step {
            PlanStep::Acquire {
                sidecar,
                shared,
                ttl_ms,
                wait_ms,
                manual,
                max_hold_ms,
            } => {
                self.last_id += 1;
                let waiter = WaiterId(self.last_id);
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
                    skips_if_held: false,
                    kind: LeaseKind::Lock,
                };

                let caller = WaitingCaller {
                    sidecar,
                    arrived_at: self.now,
                    mode,
                    can_wait: wait_ms > 0,
                    wait_until: self.now.saturating_add(Duration::from_millis(wait_ms)),
                };
                self.waiters.insert(waiter, caller);

                self.send_event(sidecar, SlotEvent::Acquire(acquire));
            }
            PlanStep::Cancel { pick } => {
                if let Some(id) = pick_item(self.waiters.keys(), pick) {
                    let sidecar = self
                        .waiters
                        .remove(&id)
                        .expect("the picked waiter exists")
                        .sidecar;
                    self.sidecars[sidecar].waiter_left_at = self.now;

                    // The waiter's queue entry may remain until the call in flight has finished and
                    // an abandon call has reached the server, which takes up to three one-way
                    // trips.
                    self.last_used_at = self.last_used_at.max(self.now.saturating_add(LATENCY * 3));

                    // A grant can race with the disconnect only while the sidecar is suspended,
                    // because it has not processed the cancellation yet.
                    if self.is_suspended(sidecar) {
                        self.racing_cancellations.insert(id);
                    } else {
                        self.cancelled.insert(id);
                    }

                    self.send_event(sidecar, SlotEvent::Cancel(id));
                }
            }
            PlanStep::Release { pick } => {
                if let Some((sidecar, lease)) = pick_item(self.leases.keys(), pick) {
                    self.leases.remove(&(sidecar, lease));
                    self.reported_expiries.remove(&(sidecar, lease));
                    self.send_event(sidecar, SlotEvent::Release(lease));
                }
            }
            PlanStep::Renew { pick, ttl_ms } => {
                if let Some((sidecar, lease)) = pick_item(self.leases.keys(), pick) {
                    self.last_id += 1;
                    let id = RenewId(self.last_id);
                    let ttl = ttl_ms.map(|ms| {
                        Ttl::try_new(Duration::from_millis(ms)).expect("the ttl is in range")
                    });

                    self.sidecars[sidecar].renewals.insert(id, lease);
                    self.send_event(sidecar, SlotEvent::Renew { lease, id, ttl });
                }
            }
            PlanStep::Revoke { pick, is_broken } => {
                if let Some((sidecar, lease)) = pick_item(self.leases.keys(), pick) {
                    let reason = if is_broken {
                        LossReason::Broken
                    } else {
                        LossReason::Sibling
                    };
                    self.send_event(sidecar, SlotEvent::Revoke { lease, reason });
                }
            }
            PlanStep::RemoteBreak { pick, response_ms } => self.break_remotely(pick, response_ms),
            PlanStep::Suspend { sidecar, ms } => {
                let until = self.now.saturating_add(Duration::from_millis(ms));
                let suspended_until = &mut self.sidecars[sidecar].suspended_until;
                *suspended_until = (*suspended_until).max(until);
                self.schedule(Duration::from_millis(ms), WorldEvent::Resume { sidecar });
            }
            PlanStep::InjectFault { sidecar, fault } => {
                self.sidecars[sidecar].next_fault = Some(fault);
            }
            PlanStep::SetDelivery { sidecar, delivery } => {
                self.sidecars[sidecar].delivery = delivery;
            }
            PlanStep::Drain { sidecar } => {
                self.send_event(sidecar, SlotEvent::Drain(LossReason::PolicyRemoved));
            }
            PlanStep::Shutdown { sidecar } => self.send_event(sidecar, SlotEvent::Shutdown),
            PlanStep::Attach { pick, is_attached } => {
                if let Some((sidecar, lease)) = pick_item(self.leases.keys(), pick)
                    && !self.is_suspended(sidecar)
                {
                    if let Some(expiry) = self.reported_expiries.get_mut(&(sidecar, lease)) {
                        expiry.is_attached = is_attached;
                    }
                    self.send_event(sidecar, SlotEvent::Attach { lease, is_attached });
                }
            }
            PlanStep::Inspect { pick } => {
                if let Some((sidecar, lease)) = pick_item(self.leases.keys(), pick)
                    && !self.is_suspended(sidecar)
                {
                    self.send_event(sidecar, SlotEvent::Touch(lease));

                    let slot = &mut self.sidecars[sidecar].slot;
                    if let Some(view) = slot.lease(self.now, lease) {
                        slot.record_reported_expiry(lease, view.deadline);
                        self.record_reported_expiry(sidecar, lease, view.deadline);
                    }
                }
            }
            PlanStep::Reconnect { sidecar } => self.send_event(sidecar, SlotEvent::Reconnected),
        }
    }
}

impl World {
    fn break_remotely(&mut self, pick: usize, response_ms: u64) {
        let Some((sidecar, lease)) = pick_item(self.leases.keys(), pick) else {
            return;
        };

        let until = self.now.saturating_add(Duration::from_millis(response_ms));
        let reason = LossReason::Broken;
        self.send_event(sidecar, SlotEvent::SealHold);
        self.send_event(sidecar, SlotEvent::PostponeRelease { until });
        self.send_event(sidecar, SlotEvent::Revoke { lease, reason });
    }
}

/// Returns the item at index `pick`, modulo the number of items.
fn pick_item<'a, T: Copy + 'a>(
    mut items: impl ExactSizeIterator<Item = &'a T>,
    pick: usize,
) -> Option<T> {
    let count = items.len();
    if count == 0 {
        None
    } else {
        items.nth(pick % count).copied()
    }
}

/// Returns a configuration with short timeouts and backoffs, so that faults play out within
/// seconds.
pub(crate) fn slot_config(
    order: QueueOrder,
    lock_delay_ms: u64,
    retain_ms: u64,
    poll_ms: u64,
) -> SlotConfig {
    SlotConfig {
        order,
        lock_delay: Duration::from_millis(lock_delay_ms),
        retain: Duration::from_millis(retain_ms),
        idle_limit: None,
        retry: Backoff {
            initial: Duration::from_millis(20),
            max: Duration::from_millis(500),
            factor: 2,
            is_jittered: true,
        },
        min_poll_interval: None,
        must_announce_reuse: false,
        max_poll_interval: None,
        paces_polls: false,
        poll_interval: Duration::from_millis(poll_ms),
        call_timeout: Duration::from_millis(300),
    }
}
