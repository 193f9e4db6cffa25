//! Executes the actions of the slots, and simulates the network between them and the reference
//! lock.

use std::time::Duration;

use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
    slot::{BackendCall, CallId, CallResponse, LeaseChange, SlotAction, SlotEvent},
};

use crate::{
    plan::Fate,
    run::{Happening, LATENCY, Notices, World, sidecar_of},
    server::Notice,
};

impl World {
    /// Applies a request that has reached the server, and schedules the delivery of its response
    /// and of any notifications.
    pub(crate) fn serve(
        &mut self,
        sidecar: usize,
        call: CallId,
        what: &BackendCall,
        fate: Option<Fate>,
    ) {
        if let (Some(Fate::RequestLate(ms)), BackendCall::Acquire(request)) = (fate, what)
            && Duration::from_millis(ms) >= request.ttl.as_duration()
        {
            // Real backends reject an acquire that arrives after its ttl has passed, because the
            // grant would be useless.
            return;
        }

        let mut notices = Vec::new();
        let answer = self.server.apply(self.now, what, &mut notices);

        for notice in notices {
            let (hold, event) = match notice {
                Notice::Wanted(hold, wanted) => (hold, SlotEvent::Wanted(wanted)),
                Notice::Turn(hold) => (hold, SlotEvent::MayBeFree),
                Notice::Granted(hold, request, granted) => {
                    let event = SlotEvent::Granted {
                        hold,
                        sequence: request,
                        granted,
                    };
                    (hold, event)
                }
            };

            let sidecar = sidecar_of(hold);
            let delay = match self.sidecars[sidecar].notices {
                Notices::Prompt => LATENCY,
                Notices::Late(delay) => delay,
                Notices::Lost => continue,
            };
            self.at(delay, Happening::Notified { sidecar, event });
        }

        let delay = match fate {
            Some(Fate::AnswerLost) => return,
            Some(Fate::AnswerLate(ms)) => Duration::from_millis(ms),
            _ => LATENCY,
        };
        self.at(
            delay,
            Happening::Answered {
                sidecar,
                call,
                answer,
            },
        );
    }

    /// Executes an action that a sidecar's slot has returned, and checks that it is allowed.
    pub(crate) fn carry_out(&mut self, number: usize, action: SlotAction) {
        match action {
            SlotAction::Call { id, call, timeout } => {
                let sidecar = &mut self.sidecars[number];
                assert!(
                    sidecar.calls.is_empty(),
                    "at most one call may be in flight"
                );
                sidecar.calls.insert(id, call.clone());
                let fate = sidecar.fate.take();
                self.at(
                    timeout,
                    Happening::Timeout {
                        sidecar: number,
                        call: id,
                    },
                );

                let after = match fate {
                    Some(Fate::RequestLost) => return,
                    Some(Fate::Refused(category)) => {
                        self.sidecars[number].unknown_hold_since = None;
                        let answer = refused(&call, category);
                        self.at(
                            LATENCY,
                            Happening::Answered {
                                sidecar: number,
                                call: id,
                                answer,
                            },
                        );
                        return;
                    }
                    Some(Fate::RequestLate(ms)) => Duration::from_millis(ms),
                    _ => LATENCY,
                };
                self.at(
                    after,
                    Happening::Arrive {
                        sidecar: number,
                        call: id,
                        what: call,
                        fate,
                    },
                );
            }
            SlotAction::Grant { waiter, grant } => self.granted(number, waiter, &grant),
            SlotAction::Refuse { waiter, refusal } => {
                self.refusals += 1;
                self.sidecars[number].left_at = self.now;
                let waiting = self.waiters.remove(&waiter);

                self.refused(waiting.as_ref(), &refusal);

                // Its queue entry remains until an abandon call, sent now, reaches the server.
                self.used = self.used.max(self.now.saturating_add(LATENCY));

                let is_known = waiting.is_some() || self.left.remove(&waiter);
                assert!(is_known, "each waiter must get exactly one response");
            }
            SlotAction::RenewFinished { id, result } => {
                let lease = self.sidecars[number].renewals.remove(&id);
                let lease = lease.expect("each renewal must get exactly one response");
                if let Ok(deadline) = result {
                    assert!(
                        !deadline.has_passed(self.now),
                        "a renewed deadline must be in the future"
                    );
                    self.promise(number, lease, deadline);
                }
            }
            SlotAction::LeaseChanged { lease, change } => match change {
                LeaseChange::Lost(_) => {
                    self.losses += 1;
                    assert!(
                        self.lost.insert((number, lease)),
                        "a lease must be lost at most once"
                    );
                    self.leases.remove(&(number, lease));
                    self.lost(number, lease);
                }
                LeaseChange::Renewed { .. } | LeaseChange::Uncertain => {
                    if let LeaseChange::Renewed { deadline } = change
                        && let Some(promise) = self.promises.get_mut(&(number, lease))
                    {
                        promise.reach = promise.reach.max(deadline.instant());
                    }
                    assert!(
                        !self.lost.contains(&(number, lease)),
                        "a lost lease must not change again"
                    );
                }
            },
            SlotAction::Confirmed { .. } | SlotAction::RetentionEnded { .. } => {}
        }
    }
}

/// Returns the response of a server that has rejected the call without applying it.
fn refused(call: &BackendCall, category: ErrorCategory) -> CallResponse {
    let error = BackendError::new(category, CallOutcome::NotApplied, "the server is loading");
    failed(call, error)
}

/// Wraps `error` in the response variant that matches the call.
pub(crate) fn failed(call: &BackendCall, error: BackendError) -> CallResponse {
    match call {
        BackendCall::Acquire(_) => CallResponse::Acquire(Err(error)),
        BackendCall::Renew(_) => CallResponse::Renew(Err(error)),
        BackendCall::Release(_) => CallResponse::Release(Err(error)),
        BackendCall::Abandon(_) => CallResponse::Abandon(Err(error)),
    }
}
