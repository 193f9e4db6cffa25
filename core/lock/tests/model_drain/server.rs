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

use crate::{Flaw, TTL};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Server {
    /// The owner of the current hold, and the tick at which it expires.
    pub(crate) held: Option<(Who, u8)>,
    pub(crate) token: u64,
    /// The holds that have been released or abandoned.
    pub(crate) ended: Vec<HoldId>,
    /// The attempts whose late acquires are rejected.
    pub(crate) abandoned: Vec<HoldId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Who {
    Slot(HoldId),
    Other,
}

/// A backend call of the slot, reduced to what the model needs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Sent {
    pub(crate) call: u64,
    pub(crate) at: u8,
    pub(crate) verb: Verb,
    pub(crate) hold: HoldId,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Verb {
    Acquire,
    Renew,
    /// Includes the attempt for the next caller, if there is one.
    Release(Option<HoldId>),
    Abandon,
}

/// The result of an acquire: the hold's token, or `None` if the key is busy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Got(pub(crate) Option<u64>);

/// A response of the server. Unlike [`CallResponse`], it can be hashed and compared.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Reply {
    Acquired(Got),
    Renewed(bool),
    Released { next: Option<Got> },
    Settled,
}

impl Sent {
    pub(crate) fn new(CallId(call): CallId, at: u8, call_made: &BackendCall) -> Self {
        let (verb, hold) = match call_made {
            BackendCall::Acquire(request) => (Verb::Acquire, request.hold),
            BackendCall::Renew(request) => (Verb::Renew, request.hold),
            BackendCall::Release(request) => {
                let next = request.next.as_ref().map(|next| next.hold);
                (Verb::Release(next), request.hold)
            }
            BackendCall::Abandon(request) => (Verb::Abandon, request.hold),
        };

        Self {
            call,
            at,
            verb,
            hold,
        }
    }

    /// Returns the hold that this request may create or extend.
    pub(crate) fn asks_for(self) -> Option<HoldId> {
        match self.verb {
            Verb::Acquire | Verb::Renew => Some(self.hold),
            Verb::Release(next) => next,
            Verb::Abandon => None,
        }
    }

    /// Returns the response that the slot receives when this call times out.
    pub(crate) fn timeout_answer(self, flaw: Flaw) -> CallResponse {
        let error = BackendError::timeout;
        match self.verb {
            Verb::Acquire if flaw == Flaw::TimeoutIsRefusal => {
                CallResponse::Acquire(Err(BackendError::new(
                    ErrorCategory::Connection,
                    CallOutcome::NotApplied,
                    "refused",
                )))
            }
            Verb::Renew if flaw == Flaw::TimeoutIsSuccess => {
                CallResponse::Renew(Ok(RenewResponse::Extended {
                    wanted: None,
                    token: None,
                    valid_for: None,
                }))
            }
            Verb::Acquire => CallResponse::Acquire(Err(error())),
            Verb::Renew => CallResponse::Renew(Err(error())),
            Verb::Release(_) => CallResponse::Release(Err(error())),
            Verb::Abandon => CallResponse::Abandon(Err(error())),
        }
    }
}

impl Reply {
    pub(crate) fn answer(self) -> CallResponse {
        match self {
            Self::Acquired(token) => CallResponse::Acquire(Ok(acquired(token))),
            Self::Renewed(true) => CallResponse::Renew(Ok(RenewResponse::Extended {
                wanted: None,
                token: None,
                valid_for: None,
            })),
            Self::Renewed(false) => CallResponse::Renew(Ok(RenewResponse::NotOwner)),
            Self::Released { next } => CallResponse::Release(Ok(ReleaseResponse {
                was_owner: true,
                next: next.map(acquired),
            })),
            Self::Settled => CallResponse::Abandon(Ok(AbandonResponse::Settled)),
        }
    }
}

pub(crate) fn acquired(Got(token): Got) -> AcquireResponse {
    match token {
        Some(token) => AcquireResponse::Granted(HoldGrant {
            token: BackendToken::try_new(token).unwrap(),
            previous: None,
            session: 0,
            wanted: None,
            valid_for: None,
        }),
        None => AcquireResponse::Busy(BusyInfo::default()),
    }
}

impl Server {
    pub(crate) fn acquire(&mut self, now: u8, hold: HoldId) -> Got {
        match self.held {
            // A retry gets the same token, because no other token has been assigned since.
            Some((Who::Slot(held), _)) if held == hold => {}
            None if !self.abandoned.contains(&hold) => self.token += 1,
            _ => return Got(None),
        }

        self.held = Some((Who::Slot(hold), now + TTL));
        Got(Some(self.token))
    }

    /// Removes the hold if it is the current one, and records that it has ended.
    pub(crate) fn let_go(&mut self, hold: HoldId) {
        if self.is_of(hold) {
            self.held = None;
        }
        if !self.ended.contains(&hold) {
            self.ended.push(hold);
        }
    }

    pub(crate) fn is_of(&self, hold: HoldId) -> bool {
        self.held.is_some_and(|(who, _)| who == Who::Slot(hold))
    }

    /// Returns the current hold if it belongs to the slot.
    pub(crate) fn ours(&self) -> Option<HoldId> {
        match self.held? {
            (Who::Slot(hold), _) => Some(hold),
            (Who::Other, _) => None,
        }
    }

    pub(crate) fn apply(&mut self, flaw: Flaw, now: u8, request: Sent) -> Reply {
        let hold = request.hold;
        match request.verb {
            Verb::Acquire => Reply::Acquired(self.acquire(now, hold)),
            Verb::Renew => {
                let is_extended = match flaw {
                    Flaw::RenewsAnyone => self.held.is_some(),
                    Flaw::RenewsEndedHolds => self.held.is_none() || self.is_of(hold),
                    _ => self.is_of(hold),
                };
                if is_extended {
                    self.held = Some((Who::Slot(hold), now + TTL));
                }
                Reply::Renewed(is_extended)
            }
            Verb::Release(next) => {
                self.let_go(hold);
                if flaw == Flaw::ReleasesAnyone {
                    self.held = None;
                }
                let next = next.map(|next| self.acquire(now, next));
                Reply::Released { next }
            }
            Verb::Abandon => {
                self.let_go(hold);
                if flaw != Flaw::ForgetsAbandonments && !self.abandoned.contains(&hold) {
                    self.abandoned.push(hold);
                }
                Reply::Settled
            }
        }
    }
}
