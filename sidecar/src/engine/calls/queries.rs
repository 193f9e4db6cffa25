//! The *queries*: the backend calls that belong to no slot.
//!
//! A query of the class [`CallClass::New`] is the first of its request, and is refused while the
//! backend is overloaded. A query may wait in its queue for the policy's call timeout, and then gets
//! that time for itself. If its future is dropped after it was sent, the server still works on it,
//! so it keeps its place in the window until it ends.

use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};

use futures::FutureExt as _;
use pawl_lock::{
    Backend, BackendError, Instant, Key, KeyPrefix, Occurrence,
    backend::{CallOutcome, KeyInspection, KeyPage, RetryAdvice},
    breaks::{BreakWrite, BreakableHold},
    mark::{ListedMark, Mark, MarkChange, MarkRequest, MarkResponse},
};
use tokio::{sync::mpsc, task::coop::unconstrained};

use super::{
    call::{Call, Query, QueryFuture},
    client::BackendClient,
    queues::Lane,
    window::CallClass,
};
use crate::{
    engine::{Engine, EngineError},
    metrics::BackendOperation,
};

/// The delay before the first retry of a failed query.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum delay between two tries.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Makes queries of one class to one backend. Each method calls the one of [`Backend`] with its name.
#[derive(Clone, Copy)]
pub(crate) struct Queries<'a> {
    engine: &'a Engine,
    client: &'a Rc<BackendClient>,
    class: CallClass,
    is_admitted: bool,
    retry_until: Option<Instant>,
}

impl Engine {
    pub(crate) const fn query<'a>(
        &'a self,
        client: &'a Rc<BackendClient>,
        class: CallClass,
    ) -> Queries<'a> {
        Queries {
            engine: self,
            client,
            class,
            is_admitted: !matches!(class, CallClass::New),
            retry_until: None,
        }
    }
}

impl Queries<'_> {
    /// Continues a request that an earlier query has admitted, with the same priority.
    pub(crate) const fn continued(mut self) -> Self {
        self.is_admitted = true;
        self
    }

    /// Retries transient errors with a backoff, as long as the next try would start before `until`.
    /// The outcome of the final error is unknown if that of any try was.
    pub(crate) const fn retrying_until(mut self, until: Instant) -> Self {
        self.retry_until = Some(until);
        self
    }

    pub(crate) async fn inspect(self, key: &Key) -> Result<KeyInspection, EngineError> {
        let queried = key.clone();
        let call = async move |backend: Arc<dyn Backend>| backend.inspect(&queried).await;
        self.run(BackendOperation::Inspect, Some(key), call, |_| "ok")
            .await
    }

    pub(crate) async fn list_keys(
        self,
        prefix: &KeyPrefix,
        cursor: Option<String>,
    ) -> Result<KeyPage<KeyInspection>, EngineError> {
        let prefix = prefix.clone();
        let call = async move |backend: Arc<dyn Backend>| {
            backend.list_keys(&prefix, cursor.as_deref()).await
        };
        self.run(BackendOperation::Inspect, None, call, |_| "listed")
            .await
    }

    pub(crate) async fn list_marks(
        self,
        prefix: &KeyPrefix,
        cursor: Option<String>,
    ) -> Result<KeyPage<ListedMark>, EngineError> {
        let prefix = prefix.clone();
        let call = async move |backend: Arc<dyn Backend>| {
            backend.list_marks(&prefix, cursor.as_deref()).await
        };
        self.run(BackendOperation::Inspect, None, call, |_| "listed")
            .await
    }

    pub(crate) async fn read_mark(
        self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, EngineError> {
        let (queried, occurrence) = (key.clone(), occurrence.cloned());
        let has_occurrence = occurrence.is_some();
        let call = async move |backend: Arc<dyn Backend>| {
            backend.read_mark(&queried, occurrence.as_ref()).await
        };
        let summarize = move |mark: &Option<Mark>| match mark {
            _ if !has_occurrence => "ok",
            Some(Mark { is_done: true, .. }) => "done",
            _ => "not_done",
        };
        self.run(BackendOperation::Mark, Some(key), call, summarize)
            .await
    }

    pub(crate) async fn change_mark(
        self,
        request: &MarkRequest,
    ) -> Result<MarkResponse, EngineError> {
        let sent = request.clone();
        let is_addition = matches!(request.change, MarkChange::Add { .. });
        let call = async move |backend: Arc<dyn Backend>| backend.change_mark(&sent).await;
        let summarize = move |response: &MarkResponse| match response {
            MarkResponse::Applied if is_addition => "written",
            MarkResponse::Applied => "forgotten",
            MarkResponse::NotOwner => "not_owner",
        };
        self.run(BackendOperation::Mark, Some(&request.key), call, summarize)
            .await
    }

    pub(crate) async fn read_breaks(self, key: &Key) -> Result<Vec<BreakableHold>, EngineError> {
        let queried = key.clone();
        let lock_delay = self.client.shared.settings.borrow().slot_config.lock_delay;
        let call =
            async move |backend: Arc<dyn Backend>| backend.read_breaks(&queried, lock_delay).await;
        self.run(BackendOperation::Break, Some(key), call, |_| "read")
            .await
    }

    pub(crate) async fn write_break(self, write: &BreakWrite) -> Result<(), EngineError> {
        let sent = write.clone();
        let call = async move |backend: Arc<dyn Backend>| backend.write_break(&sent).await;
        self.run(
            BackendOperation::Break,
            Some(&write.key),
            call,
            |()| "written",
        )
        .await
    }

    /// Runs a query. `summarize` names its response in the debug log.
    async fn run<T: 'static>(
        self,
        operation: BackendOperation,
        key: Option<&Key>,
        call: impl AsyncFnOnce(Arc<dyn Backend>) -> Result<T, BackendError> + Clone + 'static,
        summarize: impl Fn(&T) -> &'static str + Copy + 'static,
    ) -> Result<T, EngineError> {
        let value = Rc::new(Cell::new(None));
        let new_try = || {
            let (call, value) = (call.clone(), Rc::clone(&value));
            let backend = Arc::clone(&self.client.backend);
            let future = async move {
                let response = call(backend).await?;
                let summary = summarize(&response);
                value.set(Some(response));
                Ok(summary)
            };
            future.boxed_local()
        };

        self.admit_and_try(operation, key, &new_try).await?;
        Ok(value
            .take()
            .expect("a query that has succeeded has stored its value"))
    }

    async fn admit_and_try(
        self,
        operation: BackendOperation,
        key: Option<&Key>,
        new_try: &dyn Fn() -> QueryFuture,
    ) -> Result<(), EngineError> {
        let clock = self.engine.clock();
        if !self.is_admitted {
            self.client.admit(clock.now())?;
        }

        let mut backoff = INITIAL_BACKOFF;
        let mut outcome = CallOutcome::NotApplied;
        loop {
            let Err(error) = self.try_once(operation, key, new_try()).await else {
                return Ok(());
            };

            if error.outcome() == CallOutcome::Unknown {
                outcome = CallOutcome::Unknown;
            }
            let has_time = Some(clock.now().saturating_add(backoff)) < self.retry_until;
            if error.retry_advice() != RetryAdvice::Backoff || !has_time {
                let error = error.with_outcome(outcome);
                return Err(self.client.wrap_error(clock.now(), error.into()));
            }

            clock.sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn try_once(
        self,
        operation: BackendOperation,
        key: Option<&Key>,
        future: QueryFuture,
    ) -> Result<(), BackendError> {
        let now = self.engine.clock().now();
        self.client.usage.record();

        let (caller, mut ended) = mpsc::channel(1);
        let query = Call::Query(Query {
            operation,
            key: key.cloned(),
            future,
            caller,
        });
        let place = (
            Lane::Window(self.class),
            now.saturating_add(self.client.call_timeout()),
        );
        {
            let state = &mut *self.engine.state();
            if let Some(at) = state
                .calls
                .start(now, self.client, query, place, &mut state.slots)
            {
                state.timers.wake_by(at);
            }
        }

        // A result that is already there must not wait for tokio's cooperative budget.
        let result = unconstrained(ended.recv()).await;
        result.expect("the executor ends every query whose caller waits")
    }
}
