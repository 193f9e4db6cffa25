//! Runs *queries*: the backend calls that belong to no slot, such as inspections and the calls for
//! marks. They share the [window](crate::engine::calls::window) of the slots' calls.

use std::{
    cell::RefCell,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures::{
    FutureExt as _, StreamExt as _, future::LocalBoxFuture, poll, stream::FuturesUnordered,
};
use pawl_kit::clock::Clock;
use pawl_lock::{Backend, BackendError, Key};
use tokio::sync::oneshot;

use super::{
    queues::{Lane, QueuedCall, Ticket},
    window::{CallClass, CallEnd},
};
use crate::{
    engine::{Engine, backend::PolicyBackend, slots::debug_log, wakeups::Wakeups},
    metrics::BackendOperation,
};

/// A backend call that owns its arguments, so that it can outlive its caller.
pub(crate) trait Query<T>:
    AsyncFnOnce(Arc<dyn Backend>) -> Result<T, BackendError> + 'static
{
}

impl<T, F: AsyncFnOnce(Arc<dyn Backend>) -> Result<T, BackendError> + 'static> Query<T> for F {}

/// The queries whose callers have left. The server still works on them, so they keep their places
/// in the window, and the driver polls them until they end.
pub(in crate::engine) type OrphanedQueries = RefCell<FuturesUnordered<LocalBoxFuture<'static, ()>>>;

impl Engine {
    /// Runs a query. It may wait in the queue of its class for the policy's call timeout, and then
    /// gets that time for itself. Records the call in the metrics. `summarize` names the response
    /// for the debug log.
    ///
    /// A request must pass [`PolicyBackend::check_load`] once, before its first query. If the
    /// future is dropped after the call was sent, the call still runs to its end.
    pub(crate) async fn query<'a, T: 'static>(
        &self,
        backend: &Rc<PolicyBackend>,
        class: CallClass,
        key: impl Into<Option<&'a Key>>,
        operation: BackendOperation,
        call: impl Query<T>,
        summarize: impl FnOnce(&T) -> &'static str,
    ) -> Result<T, BackendError> {
        backend.record_use();
        let ticket = self.wait_for_ticket(backend, Lane::Window(class)).await?;

        let start = self.clock().now();
        let wakeups = Arc::clone(&self.inner.wakeups);
        let response = send(
            self.clock().clone(),
            wakeups,
            Rc::clone(backend),
            ticket,
            call,
        );
        let result = SentQuery {
            engine: self,
            response: Some(response.boxed_local()),
        }
        .await;

        let elapsed = self.clock().now().saturating_since(start);
        let error = result.as_ref().err().map(BackendError::category);
        backend
            .shared
            .metrics
            .record_backend_call(operation, elapsed, error);
        let summary = result.as_ref().map(summarize);
        debug_log::call(backend, key.into(), operation, elapsed, summary);

        result
    }

    /// Waits until a query may be sent. This method is cancel safe.
    async fn wait_for_ticket(
        &self,
        backend: &Rc<PolicyBackend>,
        lane: Lane,
    ) -> Result<Ticket, BackendError> {
        let now = self.clock().now();
        if let Some(ticket) = backend.call_queues.borrow_mut().try_start(now, lane) {
            return Ok(ticket);
        }

        let (sender, receiver) = oneshot::channel();
        let expires_at = now.saturating_add(backend.call_timeout());
        self.state()
            .queue_call(now, backend, lane, QueuedCall::Query(sender), expires_at);

        let mut queued = QueuedQuery {
            engine: self,
            backend,
            receiver,
        };
        let ticket = (&mut queued.receiver).await;
        ticket.expect("a queue is kept until each of its calls is sent or has expired")
    }

    /// Polls the queries whose callers have left.
    pub(in crate::engine) fn poll_orphaned_queries(&self, cx: &mut Context<'_>) {
        let mut queries = self.inner.orphaned_queries.borrow_mut();
        while queries.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
    }
}

/// Sends a query, waits for its response or its timeout, and returns its ticket.
async fn send<T>(
    clock: Clock,
    wakeups: Arc<Wakeups>,
    backend: Rc<PolicyBackend>,
    ticket: Ticket,
    call: impl Query<T>,
) -> Result<T, BackendError> {
    let mut response = pin!(call(Arc::clone(&backend.opened.client)));
    let first_poll = poll!(&mut response);
    let is_immediate = first_poll.is_ready();
    let result = match first_poll {
        Poll::Ready(result) => result,
        Poll::Pending => tokio::select! {
            biased;
            result = response => result,
            () = clock.sleep(backend.call_timeout()) => Err(backend.timeout_error()),
        },
    };

    let end = CallEnd::of(result.as_ref().err(), is_immediate);
    return_ticket(&clock, &wakeups, &backend, ticket, end);
    result
}

/// Returns a ticket from outside the driver, which must then look at the calls that wait for it.
fn return_ticket(
    clock: &Clock,
    wakeups: &Wakeups,
    backend: &PolicyBackend,
    ticket: Ticket,
    end: CallEnd,
) {
    backend.finish_call(clock.now(), ticket, end);
    if backend.call_queues.borrow().next_wakeup().is_some() {
        wakeups.driver.wake();
    }
}

/// A query in its queue. If it is dropped after its ticket was issued, it returns the ticket.
struct QueuedQuery<'a> {
    engine: &'a Engine,
    backend: &'a PolicyBackend,
    receiver: oneshot::Receiver<Result<Ticket, BackendError>>,
}

impl Drop for QueuedQuery<'_> {
    fn drop(&mut self) {
        if let Ok(Ok(ticket)) = self.receiver.try_recv() {
            let clock = self.engine.clock();
            let wakeups = &self.engine.inner.wakeups;
            return_ticket(clock, wakeups, self.backend, ticket, CallEnd::Local);
        }
    }
}

/// A query in flight. If it is dropped before its end, it becomes one of the [`OrphanedQueries`].
struct SentQuery<'a, T: 'static> {
    engine: &'a Engine,
    response: Option<LocalBoxFuture<'static, T>>,
}

impl<T> Future for SentQuery<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let response = self.response.as_mut();
        let result = ready!(response.expect("a query ends once").poll_unpin(cx));
        self.response = None;
        Poll::Ready(result)
    }
}

impl<T> Drop for SentQuery<'_, T> {
    fn drop(&mut self) {
        if let Some(response) = self.response.take() {
            let inner = &self.engine.inner;
            let orphan = response.map(drop).boxed_local();
            inner.orphaned_queries.borrow().push(orphan);
            inner.wakeups.driver.wake();
        }
    }
}
