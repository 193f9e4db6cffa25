//! The model's backend, and the messages that it exchanges with the slot. The backend has a single
//! key, and may lack a safeguard.

use std::hash::Hash;

use pawl_lock::{
    BackendError, BackendToken, HoldId,
    backend::{
        AbandonResponse, AcquireResponse, BusyInfo, CallOutcome, ErrorCategory, HoldGrant,
        ReleaseResponse, RenewResponse,
    },
    slot::{BackendCall, CallId, CallResponse},
};

use crate::{ModelFlaw, TTL};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct ModelServer {
    /// The owner of the current hold, and the tick at which it expires.
    pub(crate) held: Option<(HoldOwner, u8)>,
    /// The last token that was assigned.
    pub(crate) token: u64,
    /// The holds that have been released or abandoned.
    pub(crate) ended: Vec<HoldId>,
    /// The attempts whose late acquires are rejected.
    pub(crate) abandoned: Vec<HoldId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum HoldOwner {
    Slot(HoldId),
    Other,
}

/// A backend call of the slot, reduced to what the model needs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct ModelRequest {
    pub(crate) call_id: u64,
    pub(crate) sent_at: u8,
    pub(crate) kind: RequestKind,
    pub(crate) hold: HoldId,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum RequestKind {
    Acquire,
    Renew,
    /// Includes the attempt for the next caller, if there is one.
    Release(Option<HoldId>),
    Abandon,
}

/// The result of an acquire: the hold's token, or `None` if the key is busy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct AcquireResult(pub(crate) Option<u64>);

/// A response of the server. Unlike [`CallResponse`], it can be hashed and compared.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum ModelResponse {
    Acquired(AcquireResult),
    /// Whether the hold was extended.
    Renewed(bool),
    Released {
        next: Option<AcquireResult>,
    },
    /// The response to an abandon call.
    Settled,
}

impl ModelRequest {
    pub(crate) fn new(CallId(call_id): CallId, sent_at: u8, backend_call: &BackendCall) -> Self {
        let (kind, hold) = match backend_call {
            BackendCall::Acquire(request) => (RequestKind::Acquire, request.hold),
            BackendCall::Renew(request) => (RequestKind::Renew, request.hold),
            BackendCall::Release(request) => {
                let next = request.next.as_ref().map(|next| next.hold);
                (RequestKind::Release(next), request.hold)
            }
            BackendCall::Abandon(request) => (RequestKind::Abandon, request.hold),
        };

        Self {
            call_id,
            sent_at,
            kind,
            hold,
        }
    }

    /// Returns the hold that this request may create or extend.
    pub(crate) fn requested_hold(self) -> Option<HoldId> {
        match self.kind {
            RequestKind::Acquire | RequestKind::Renew => Some(self.hold),
            RequestKind::Release(next) => next,
            RequestKind::Abandon => None,
        }
    }

    /// Returns the response that the slot receives when this call times out.
    pub(crate) fn timeout_response(self, flaw: ModelFlaw) -> CallResponse {
        let error = BackendError::timeout;
        match self.kind {
            RequestKind::Acquire if flaw == ModelFlaw::TimeoutIsRefusal => {
                CallResponse::Acquire(Err(BackendError::new(
                    ErrorCategory::Connection,
                    CallOutcome::NotApplied,
                    "refused",
                )))
            }
            RequestKind::Renew if flaw == ModelFlaw::TimeoutIsSuccess => {
                CallResponse::Renew(Ok(RenewResponse::Extended {
                    remote_waiter: None,
                    token: None,
                    valid_for: None,
                }))
            }
            RequestKind::Acquire => CallResponse::Acquire(Err(error())),
            RequestKind::Renew => CallResponse::Renew(Err(error())),
            RequestKind::Release(_) => CallResponse::Release(Err(error())),
            RequestKind::Abandon => CallResponse::Abandon(Err(error())),
        }
    }
}

impl ModelResponse {
    pub(crate) fn into_call_response(self) -> CallResponse {
        match self {
            Self::Acquired(result) => CallResponse::Acquire(Ok(acquire_response(result))),
            Self::Renewed(true) => CallResponse::Renew(Ok(RenewResponse::Extended {
                remote_waiter: None,
                token: None,
                valid_for: None,
            })),
            Self::Renewed(false) => CallResponse::Renew(Ok(RenewResponse::NotOwner)),
            Self::Released { next } => CallResponse::Release(Ok(ReleaseResponse {
                was_owner: true,
                next: next.map(acquire_response),
            })),
            Self::Settled => CallResponse::Abandon(Ok(AbandonResponse::Settled)),
        }
    }
}

pub(crate) fn acquire_response(AcquireResult(token): AcquireResult) -> AcquireResponse {
    match token {
        Some(token) => AcquireResponse::Granted(HoldGrant {
            token: BackendToken::try_new(token).unwrap(),
            previous: None,
            session: 0,
            remote_waiter: None,
            valid_for: None,
        }),
        None => AcquireResponse::Busy(BusyInfo::default()),
    }
}

impl ModelServer {
    pub(crate) fn acquire(&mut self, now: u8, hold: HoldId) -> AcquireResult {
        match self.held {
            // A retry gets the same token, because no other token has been assigned since.
            Some((HoldOwner::Slot(held), _)) if held == hold => {}
            None if !self.abandoned.contains(&hold) => self.token += 1,
            _ => return AcquireResult(None),
        }

        self.held = Some((HoldOwner::Slot(hold), now + TTL));
        AcquireResult(Some(self.token))
    }

    /// Removes the hold if it is the current one, and records that it has ended.
    pub(crate) fn remove_hold(&mut self, hold: HoldId) {
        if self.is_held_by(hold) {
            self.held = None;
        }
        if !self.ended.contains(&hold) {
            self.ended.push(hold);
        }
    }

    pub(crate) fn is_held_by(&self, hold: HoldId) -> bool {
        self.held
            .is_some_and(|(owner, _)| owner == HoldOwner::Slot(hold))
    }

    /// Returns the current hold if it belongs to the slot.
    pub(crate) fn slot_hold(&self) -> Option<HoldId> {
        match self.held? {
            (HoldOwner::Slot(hold), _) => Some(hold),
            (HoldOwner::Other, _) => None,
        }
    }

    pub(crate) fn apply(
        &mut self,
        flaw: ModelFlaw,
        now: u8,
        request: ModelRequest,
    ) -> ModelResponse {
        let hold = request.hold;
        match request.kind {
            RequestKind::Acquire => ModelResponse::Acquired(self.acquire(now, hold)),
            RequestKind::Renew => {
                let is_extended = match flaw {
                    ModelFlaw::RenewsAnyone => self.held.is_some(),
                    ModelFlaw::RenewsEndedHolds => self.held.is_none() || self.is_held_by(hold),
                    _ => self.is_held_by(hold),
                };
                if is_extended {
                    self.held = Some((HoldOwner::Slot(hold), now + TTL));
                }
                ModelResponse::Renewed(is_extended)
            }
            RequestKind::Release(next) => {
                self.remove_hold(hold);
                if flaw == ModelFlaw::ReleasesAnyone {
                    self.held = None;
                }
                let next = next.map(|next| self.acquire(now, next));
                ModelResponse::Released { next }
            }
            RequestKind::Abandon => {
                self.remove_hold(hold);
                if flaw != ModelFlaw::ForgetsAbandonments && !self.abandoned.contains(&hold) {
                    self.abandoned.push(hold);
                }
                ModelResponse::Settled
            }
        }
    }
}
