//! Executes the actions of the slots, and simulates the network between them and the reference
//! lock.

use std::time::Duration;

use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
    slot::{BackendCall, CallId, CallResponse, LeaseChange, SlotAction, SlotEvent},
};

use crate::{
    plan::CallFault,
    server::Notification,
    simulation::{LATENCY, NotificationDelivery, World, WorldEvent, sidecar_index},
};

impl World {
    /// Applies a request that has reached the server, and schedules the delivery of its response
    /// and of any notifications.
    pub(crate) fn serve_request(
        &mut self,
        sidecar: usize,
        call: CallId,
        backend_call: &BackendCall,
        fault: Option<CallFault>,
    ) {
        if let (Some(CallFault::RequestLate(ms)), BackendCall::Acquire(request)) =
            (fault, backend_call)
            && Duration::from_millis(ms) >= request.ttl.as_duration()
        {
            // Real backends reject an acquire that arrives after its ttl has passed, because the
            // grant would be useless.
            return;
        }

        let mut notifications = Vec::new();
        let response = self
            .server
            .apply(self.now, backend_call, &mut notifications);

        for notification in notifications {
            let (hold, event) = match notification {
                Notification::Wanted(hold, remote_waiter) => {
                    (hold, SlotEvent::Wanted(remote_waiter))
                }
                Notification::MayBeFree(hold) => (hold, SlotEvent::MayBeFree),
                Notification::Granted(hold, sequence, granted) => {
                    let event = SlotEvent::Granted {
                        hold,
                        sequence,
                        granted,
                    };
                    (hold, event)
                }
            };

            let sidecar = sidecar_index(hold);
            let delay = match self.sidecars[sidecar].delivery {
                NotificationDelivery::Prompt => LATENCY,
                NotificationDelivery::Late(delay) => delay,
                NotificationDelivery::Lost => continue,
            };
            self.schedule(delay, WorldEvent::NotificationArrives { sidecar, event });
        }

        let delay = match fault {
            Some(CallFault::ResponseLost) => return,
            Some(CallFault::ResponseLate(ms)) => Duration::from_millis(ms),
            _ => LATENCY,
        };
        self.schedule(
            delay,
            WorldEvent::ResponseArrives {
                sidecar,
                call,
                response,
            },
        );
    }

    /// Executes an action that a sidecar's slot has returned, and checks that it is allowed.
    pub(crate) fn execute_action(&mut self, index: usize, action: SlotAction) {
        match action {
            SlotAction::Call { id, call, timeout } => {
                let sidecar = &mut self.sidecars[index];
                assert!(
                    sidecar.calls.is_empty(),
                    "at most one call may be in flight"
                );
                let ends_hold = matches!(call, BackendCall::Release(_) | BackendCall::Abandon(_));
                assert!(
                    !ends_hold || self.now >= sidecar.response_kept_until,
                    "a hold must stay until the response to a break can have been read"
                );
                sidecar.calls.insert(id, call.clone());
                let fault = sidecar.next_fault.take();
                sidecar.is_last_call_faulty = fault.is_some();
                if fault.is_some() {
                    sidecar.unknown_hold_since = None;
                }

                self.schedule(
                    timeout,
                    WorldEvent::Timeout {
                        sidecar: index,
                        call: id,
                    },
                );

                let delay = match fault {
                    Some(CallFault::RequestLost) => return,
                    Some(CallFault::Rejected(category)) => {
                        let response = rejected_response(&call, category);
                        self.schedule(
                            LATENCY,
                            WorldEvent::ResponseArrives {
                                sidecar: index,
                                call: id,
                                response,
                            },
                        );
                        return;
                    }
                    Some(CallFault::RequestLate(ms)) => Duration::from_millis(ms),
                    _ => LATENCY,
                };
                self.schedule(
                    delay,
                    WorldEvent::RequestArrives {
                        sidecar: index,
                        call: id,
                        request: call,
                        fault,
                    },
                );
            }
            SlotAction::Grant { waiter, grant } => self.on_grant(index, waiter, &grant),
            SlotAction::Refuse { waiter, refusal } => {
                self.refusal_count += 1;
                self.sidecars[index].waiter_left_at = self.now;
                let caller = self.waiters.remove(&waiter);

                self.check_refusal(caller.as_ref(), &refusal);

                // The waiter's queue entry remains until an abandon call, sent now, reaches the
                // server.
                self.last_used_at = self.last_used_at.max(self.now.saturating_add(LATENCY));

                let is_known = caller.is_some() || self.racing_cancellations.remove(&waiter);
                assert!(is_known, "each waiter must get exactly one response");
            }
            SlotAction::RenewFinished { id, result } => {
                let lease = self.sidecars[index].renewals.remove(&id);
                let lease = lease.expect("each renewal must get exactly one response");
                if let Ok(deadline) = result {
                    assert!(
                        !deadline.has_passed(self.now),
                        "a renewed deadline must be in the future"
                    );
                    self.record_reported_expiry(index, lease, deadline);
                }
            }
            SlotAction::LeaseChanged { lease, change } => match change {
                LeaseChange::Lost(_) => {
                    self.loss_count += 1;
                    assert!(
                        self.lost_leases.insert((index, lease)),
                        "a lease must be lost at most once"
                    );
                    self.leases.remove(&(index, lease));
                    self.on_lease_lost(index, lease);
                }
                LeaseChange::Renewed { .. } | LeaseChange::Uncertain => {
                    if let LeaseChange::Renewed { deadline } = change
                        && let Some(expiry) = self.reported_expiries.get_mut(&(index, lease))
                    {
                        expiry.max_deadline = expiry.max_deadline.max(deadline.instant());
                    }
                    assert!(
                        !self.lost_leases.contains(&(index, lease)),
                        "a lost lease must not change again"
                    );
                }
            },
            SlotAction::RetentionEnded { .. } => {}
        }
    }
}

/// Returns the response of a server that has rejected the call without applying it.
fn rejected_response(call: &BackendCall, category: ErrorCategory) -> CallResponse {
    let error = BackendError::new(category, CallOutcome::NotApplied, "the server is loading");
    error_response(call, error)
}

/// Wraps `error` in the response variant that matches the call.
pub(crate) fn error_response(call: &BackendCall, error: BackendError) -> CallResponse {
    match call {
        BackendCall::Acquire(_) => CallResponse::Acquire(Err(error)),
        BackendCall::Renew(_) => CallResponse::Renew(Err(error)),
        BackendCall::Release(_) => CallResponse::Release(Err(error)),
        BackendCall::Abandon(_) => CallResponse::Abandon(Err(error)),
    }
}
