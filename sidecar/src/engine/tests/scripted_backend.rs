//! A memory backend whose calls a test can count, delay and fail.

use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use pawl_backends::memory::Memory;
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendError, Key, KeyPrefix, Occurrence,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        CallOutcome, ErrorCategory, EventHandler, Finding, KeyInspection, KeyPage, ReleaseRequest,
        ReleaseResponse, RenewRequest, RenewResponse,
    },
    breaks::{BreakWrite, BreakableHold},
    mark::{ListedMark, Mark, MarkRequest, MarkResponse},
};
use tokio::sync::Notify;

use super::serial_server::SerialServer;
use crate::metrics::BackendOperation;

/// How the scripted backend responds to a call.
#[derive(Clone, Debug, Default)]
pub(super) enum ScriptedResponse {
    /// Forward the call to the memory backend.
    #[default]
    Forward,
    /// Never respond. The call has no effect.
    Hang,
    /// Forward the call once the gate is open.
    Delay(Arc<Gate>),
    /// Forward the call, and deliver its response after this time on the given clock.
    Slow(Clock, Duration),
    /// Forward the call once this server has worked on it, after all earlier ones.
    Serial(Arc<SerialServer>),
    /// Forward the call, but never deliver its response.
    DropResponse,
    /// Return an error. The call has no effect.
    Fail(ErrorCategory, CallOutcome),
}

/// Blocks calls until it is opened.
#[derive(Debug, Default)]
pub(super) struct Gate {
    open: AtomicBool,
    opened: Notify,
}

impl Gate {
    pub(super) fn open(&self) {
        self.open.store(true, Ordering::Relaxed);
        self.opened.notify_waiters();
    }

    async fn wait(&self) {
        while !self.open.load(Ordering::Relaxed) {
            self.opened.notified().await;
        }
    }
}

/// Controls how the backend of one sidecar responds, and counts its calls.
#[derive(Debug, Default)]
pub(super) struct BackendScript {
    responses: Mutex<BTreeMap<&'static str, ScriptedResponse>>,
    calls: [AtomicU64; BackendOperation::ALL.len()],
    /// Whether reads of marks bypass the script, so that it affects only their changes.
    pub(super) forwards_mark_reads: AtomicBool,
    /// The request of the most recent acquire.
    pub(super) last_acquire: Mutex<Option<AcquireRequest>>,
    /// The findings that health checks return.
    pub(super) findings: Mutex<Vec<Finding>>,
    /// The error of the check of the wall clocks, if that fails.
    pub(super) clock_error: Mutex<Option<BackendError>>,
}

impl BackendScript {
    /// Sets how the backend responds to calls of one operation.
    pub(super) fn set(&self, operation: BackendOperation, response: ScriptedResponse) {
        self.responses
            .lock()
            .unwrap()
            .insert(operation.as_str(), response);
    }

    /// Sets how the backend responds to all calls.
    pub(super) fn set_all(&self, response: &ScriptedResponse) {
        for operation in BackendOperation::ALL {
            self.set(operation, response.clone());
        }
    }

    /// Returns the number of calls of an operation so far.
    pub(super) fn calls(&self, operation: BackendOperation) -> u64 {
        self.calls[operation as usize].load(Ordering::Relaxed)
    }

    /// Counts a call, and runs or fails it as the script says.
    async fn intercept<T>(
        &self,
        operation: BackendOperation,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        self.calls[operation as usize].fetch_add(1, Ordering::Relaxed);

        let response = self
            .responses
            .lock()
            .unwrap()
            .get(operation.as_str())
            .cloned();
        match response.unwrap_or_default() {
            ScriptedResponse::Forward => call.await,
            ScriptedResponse::Hang => std::future::pending().await,
            ScriptedResponse::Delay(gate) => {
                gate.wait().await;
                call.await
            }
            ScriptedResponse::Slow(clock, latency) => {
                let response = call.await;
                clock.sleep(latency).await;
                response
            }
            ScriptedResponse::Serial(server) => {
                server.serve().await;
                call.await
            }
            ScriptedResponse::DropResponse => {
                let _ = call.await;
                std::future::pending().await
            }
            ScriptedResponse::Fail(category, outcome) => {
                Err(BackendError::new(category, outcome, "scripted"))
            }
        }
    }
}

/// A memory backend whose calls go through a [`BackendScript`].
pub(super) struct ScriptedBackend {
    pub(super) script: Arc<BackendScript>,
    pub(super) memory: Arc<Memory>,
}

#[async_trait::async_trait]
impl Backend for ScriptedBackend {
    fn profile(&self) -> BackendProfile {
        self.memory.profile()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        *self.script.last_acquire.lock().unwrap() = Some(request.clone());
        self.script
            .intercept(BackendOperation::Acquire, self.memory.acquire(request))
            .await
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.script
            .intercept(BackendOperation::Renew, self.memory.renew(request))
            .await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        self.script
            .intercept(BackendOperation::Release, self.memory.release(request))
            .await
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.script
            .intercept(BackendOperation::Abandon, self.memory.abandon(request))
            .await
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        self.script
            .intercept(BackendOperation::Inspect, self.memory.inspect(key))
            .await
    }

    async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        self.script
            .intercept(
                BackendOperation::Inspect,
                self.memory.list_keys(prefix, cursor),
            )
            .await
    }

    async fn list_marks(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError> {
        self.memory.list_marks(prefix, cursor).await
    }

    async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        let call = self.memory.read_mark(key, occurrence);
        if self.script.forwards_mark_reads.load(Ordering::Relaxed) {
            return call.await;
        }
        self.script.intercept(BackendOperation::Mark, call).await
    }

    async fn change_mark(&self, request: &MarkRequest) -> Result<MarkResponse, BackendError> {
        self.script
            .intercept(BackendOperation::Mark, self.memory.change_mark(request))
            .await
    }

    async fn read_breaks(
        &self,
        key: &Key,
        lock_delay: Duration,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        self.script
            .intercept(
                BackendOperation::Break,
                self.memory.read_breaks(key, lock_delay),
            )
            .await
    }

    async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        self.script
            .intercept(BackendOperation::Break, self.memory.write_break(write))
            .await
    }

    fn check_wall_clocks(&self) -> Result<(), BackendError> {
        let error = self.script.clock_error.lock().unwrap().clone();
        error.map_or(Ok(()), Err)
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        let findings = self.script.findings.lock().unwrap().clone();
        self.script
            .intercept(BackendOperation::Check, self.memory.check())
            .await?;
        Ok(findings)
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Arc::clone(&self.memory).run(events)
    }
}
