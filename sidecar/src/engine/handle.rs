//! An acquire that is not answered yet, and the guard of an open stream.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use pawl_lock::slot::WaiterId;

use super::{Engine, EngineError, LeaseId, LeaseInfo};

/// An acquire that was begun. Await it for the answer. Drop it to give up the place: a grant that raced is released at
/// once. It is `Unpin` and has no task and no timer of its own.
///
/// # Errors
/// [`EngineError::Held`], [`EngineError::Backend`], [`EngineError::LostWhileAcquiring`], [`EngineError::Limit`],
/// [`EngineError::PolicyDraining`], [`EngineError::Draining`].
///
/// # Panics
/// When polled again after it was ready.
#[derive(Debug)]
#[must_use = "dropping it gives up the place"]
pub struct WaiterHandle {
    engine: Engine,
    /// `None` after the answer.
    waiter: Option<WaiterId>,
}

impl WaiterHandle {
    pub(super) const fn new(engine: Engine, waiter: WaiterId) -> Self {
        Self {
            engine,
            waiter: Some(waiter),
        }
    }

    /// How many waiters are ahead, local and (as far as known) remote. Nothing for a try, and until it is known whether
    /// the key is free. Of several keys, the one that is waited for now counts.
    pub fn ahead(&self) -> Option<u32> {
        self.engine.state().ahead(self.waiter?)
    }
}

impl Future for WaiterHandle {
    type Output = Result<LeaseInfo, EngineError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let id = self
            .waiter
            .expect("a future is not polled after it was ready");
        let now = self.engine.clock().now();
        let mut state = self.engine.state();
        let Some(outcome) = state.waiters.take_outcome(id) else {
            state.waiters.set_waker(id, cx.waker());
            return Poll::Pending;
        };
        let outcome = outcome.and_then(|granted| state.hand_over(now, granted));
        drop(state);
        self.waiter = None;
        Poll::Ready(outcome)
    }
}

impl Drop for WaiterHandle {
    fn drop(&mut self) {
        if let Some(id) = self.waiter {
            let now = self.engine.clock().now();
            self.engine.state().cancel(now, id);
        }
    }
}

/// Suspends the idle limit of a lease as long as it lives. See [`Engine::attach`].
#[derive(Debug)]
#[must_use = "dropping it ends the attachment"]
pub struct AttachGuard {
    engine: Engine,
    lease: LeaseId,
}

impl AttachGuard {
    pub(super) const fn new(engine: Engine, lease: LeaseId) -> Self {
        Self { engine, lease }
    }
}

impl Drop for AttachGuard {
    fn drop(&mut self) {
        let now = self.engine.clock().now();
        // An error means that the lease has ended.
        let _ = self.engine.state().attach(now, &self.lease, false);
    }
}
