//! A backend call and its response, whoever has requested it.

use std::{fmt, sync::Arc, time::Duration};

use futures::future::{FutureExt as _, LocalBoxFuture};
use pawl_lock::{
    Backend, BackendError, Key,
    backend::{AbandonResponse, AcquireResponse, BusyReason, RenewResponse, status_reasons},
    slot::{BackendCall, CallId, CallResponse},
};
use tokio::{sync::mpsc, task::coop::unconstrained};

use crate::{engine::SlotId, metrics::BackendOperation};

/// A call that has not been sent yet.
#[derive(Debug)]
pub(super) enum Call {
    Slot(RequestedCall),
    Query(Query),
}

/// A call that a slot has requested, and that has not been sent yet.
#[derive(Debug)]
pub(crate) struct RequestedCall {
    pub(crate) slot: SlotId,
    pub(crate) id: CallId,
    pub(crate) call: BackendCall,
    /// How long to wait for the response once the call has been sent.
    pub(crate) timeout: Duration,
}

/// A call that belongs to no slot.
pub(super) struct Query {
    pub(super) operation: BackendOperation,
    pub(super) key: Option<Key>,
    pub(super) future: QueryFuture,
    pub(super) caller: QueryCaller,
}

/// Makes a query, keeps its value for the caller, and returns a word for the debug log.
pub(super) type QueryFuture = LocalBoxFuture<'static, Result<&'static str, BackendError>>;

/// Tells the caller of a query that it has ended.
pub(super) type QueryCaller = mpsc::Sender<Result<(), BackendError>>;

/// Who waits for a call.
pub(super) enum Recipient {
    Slot(SlotId, CallId, CallKind),
    Query(QueryCaller),
}

/// The result of a call, and who gets it.
pub(super) enum Response {
    Slot(SlotId, CallId, CallResponse),
    Query(QueryCaller, Result<&'static str, BackendError>),
}

/// The method that a slot calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallKind {
    Renew,
    Release,
    Abandon,
    Acquire,
}

impl CallKind {
    const fn of(call: &BackendCall) -> Self {
        match call {
            BackendCall::Renew(_) => Self::Renew,
            BackendCall::Release(_) => Self::Release,
            BackendCall::Abandon(_) => Self::Abandon,
            BackendCall::Acquire(_) => Self::Acquire,
        }
    }

    const fn operation(self) -> BackendOperation {
        match self {
            Self::Renew => BackendOperation::Renew,
            Self::Release => BackendOperation::Release,
            Self::Abandon => BackendOperation::Abandon,
            Self::Acquire => BackendOperation::Acquire,
        }
    }

    /// Wraps an error in the response that matches this kind of call.
    const fn error_response(self, error: BackendError) -> CallResponse {
        match self {
            Self::Renew => CallResponse::Renew(Err(error)),
            Self::Release => CallResponse::Release(Err(error)),
            Self::Abandon => CallResponse::Abandon(Err(error)),
            Self::Acquire => CallResponse::Acquire(Err(error)),
        }
    }
}

impl Call {
    pub(super) fn recipient(&self) -> Recipient {
        match self {
            Self::Slot(call) => Recipient::Slot(call.slot, call.id, CallKind::of(&call.call)),
            Self::Query(query) => Recipient::Query(query.caller.clone()),
        }
    }

    pub(super) const fn operation(&self) -> BackendOperation {
        match self {
            Self::Slot(call) => CallKind::of(&call.call).operation(),
            Self::Query(query) => query.operation,
        }
    }

    pub(super) const fn key(&self) -> Option<&Key> {
        match self {
            Self::Slot(call) => Some(match &call.call {
                BackendCall::Acquire(request) => &request.key,
                BackendCall::Renew(request) => &request.key,
                BackendCall::Release(request) => &request.key,
                BackendCall::Abandon(request) => &request.key,
            }),
            Self::Query(query) => query.key.as_ref(),
        }
    }

    /// Returns the future of the response. Nothing is sent before it is polled.
    ///
    /// It opts out of tokio's cooperative scheduling. Otherwise a task that has used up its budget
    /// would see `Pending` for a response that has arrived, and could report a timeout.
    pub(super) fn into_future(
        self,
        backend: &Arc<dyn Backend>,
    ) -> LocalBoxFuture<'static, Response> {
        match self {
            Self::Slot(RequestedCall { slot, id, call, .. }) => {
                let response = call_backend(Arc::clone(backend), call);
                unconstrained(response.map(move |it| Response::Slot(slot, id, it))).boxed_local()
            }
            Self::Query(Query { future, caller, .. }) => {
                unconstrained(future.map(|result| Response::Query(caller, result))).boxed_local()
            }
        }
    }
}

impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Query").field(&self.operation).finish()
    }
}

impl Recipient {
    /// Returns the response for a call that has got none from its backend.
    pub(super) fn failure(&self, error: BackendError) -> Response {
        match self {
            Self::Slot(slot, id, kind) => Response::Slot(*slot, *id, kind.error_response(error)),
            Self::Query(caller) => Response::Query(caller.clone(), Err(error)),
        }
    }
}

impl Response {
    /// Returns a word for the response, or its error.
    pub(super) fn summary(&self) -> Result<&'static str, &BackendError> {
        match self {
            Self::Slot(.., response) => summarize(response),
            Self::Query(_, result) => result.as_ref().copied(),
        }
    }

    pub(super) const fn error_mut(&mut self) -> Option<&mut BackendError> {
        match self {
            Self::Slot(
                ..,
                CallResponse::Acquire(Err(error))
                | CallResponse::Renew(Err(error))
                | CallResponse::Release(Err(error))
                | CallResponse::Abandon(Err(error)),
            )
            | Self::Query(_, Err(error)) => Some(error),
            _ => None,
        }
    }

    /// Returns whether a query has failed because of its cursor or of one stored value, which says
    /// nothing about the server.
    pub(super) fn is_about_its_input(&self) -> bool {
        let reasons = [
            BackendError::STALE_CURSOR,
            status_reasons::VERSION_UNSUPPORTED,
        ];
        matches!(self, Self::Query(_, Err(error)) if error.reason().is_some_and(|it| reasons.contains(&it)))
    }

    /// Returns whether too few nodes of a quorum have responded in time.
    pub(super) const fn is_unsettled(&self) -> bool {
        matches!(
            self,
            Self::Slot(.., CallResponse::Abandon(Ok(AbandonResponse::Unsettled)))
        )
    }

    /// Returns whether an acquire was refused because of a recovery pause.
    pub(super) fn is_paused(&self) -> bool {
        matches!(
            self,
            Self::Slot(.., CallResponse::Acquire(Ok(AcquireResponse::Busy(busy))))
                if busy.reason == BusyReason::Recovering
        )
    }
}

async fn call_backend(backend: Arc<dyn Backend>, call: BackendCall) -> CallResponse {
    match &call {
        BackendCall::Acquire(request) => CallResponse::Acquire(backend.acquire(request).await),
        BackendCall::Renew(request) => CallResponse::Renew(backend.renew(request).await),
        BackendCall::Release(request) => CallResponse::Release(backend.release(request).await),
        BackendCall::Abandon(request) => CallResponse::Abandon(backend.abandon(request).await),
    }
}

/// Names a response in the debug log, and in the metric of renewals.
fn summarize(response: &CallResponse) -> Result<&'static str, &BackendError> {
    Ok(match response {
        CallResponse::Acquire(result) => match result.as_ref()? {
            AcquireResponse::Granted(_) => "granted",
            AcquireResponse::Busy(_) => "busy",
        },
        CallResponse::Renew(result) => match result.as_ref()? {
            RenewResponse::Extended { .. } => "extended",
            RenewResponse::NotOwner => "not_owner",
        },
        CallResponse::Release(result) => match result.as_ref()?.next {
            None => "released",
            Some(AcquireResponse::Granted(_)) => "released_and_granted",
            Some(AcquireResponse::Busy(_)) => "released_and_busy",
        },
        CallResponse::Abandon(result) => match result.as_ref()? {
            AbandonResponse::Settled => "settled",
            AbandonResponse::Unsettled => "unsettled",
        },
    })
}
