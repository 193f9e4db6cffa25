//! An acquire that is not answered yet, and the guard of an open stream.

use std::{
    cell::Cell,
    fmt,
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::LocalBoxFuture;
use pawl_lock::slot::WaiterId;

use crate::engine::{Engine, LeaseId, state::waiters::Outcome};

/// An acquire that was begun. Await it for the answer. Drop it to give up the place: a grant that raced is released at
/// once. It is `Unpin` and has no task and no timer of its own.
///
/// # Errors
/// [`Held`](crate::engine::EngineError::Held), [`Done`](crate::engine::EngineError::Done), [`Backend`](crate::engine::EngineError::Backend),
/// [`LostWhileAcquiring`](crate::engine::EngineError::LostWhileAcquiring), [`Limit`](crate::engine::EngineError::Limit),
/// [`PolicyDraining`](crate::engine::EngineError::PolicyDraining), [`Draining`](crate::engine::EngineError::Draining).
///
/// # Panics
/// When polled again after it was ready.
#[must_use = "dropping it gives up the place"]
pub struct WaiterHandle {
    engine: Engine,
    stage: Stage,
}

pub(crate) enum Stage {
    /// A waiter, and the `minHold` of its lease.
    Queued(WaiterId, Duration),
    /// The steps of [`super::once`], and their waiter when they have one.
    Once(LocalBoxFuture<'static, Outcome>, Rc<Cell<Option<WaiterId>>>),
    Answered,
}

impl WaiterHandle {
    pub(crate) const fn new(engine: Engine, stage: Stage) -> Self {
        Self { engine, stage }
    }

    pub(crate) fn id(&self) -> Option<WaiterId> {
        match &self.stage {
            Stage::Queued(id, _) => Some(*id),
            Stage::Once(_, id) => id.get(),
            Stage::Answered => None,
        }
    }

    /// How many waiters are ahead, local and (as far as known) remote. Nothing for a try, and until it is known whether
    /// the key is free. Of several keys, the one that is waited for now counts.
    pub fn ahead(&self) -> Option<u32> {
        self.engine.state().ahead(self.id()?)
    }
}

impl Future for WaiterHandle {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (id, min_hold) = match &mut self.stage {
            Stage::Queued(id, min_hold) => (*id, *min_hold),
            Stage::Once(steps, _) => return steps.as_mut().poll(cx),
            Stage::Answered => unreachable!("a future is not polled after it was ready"),
        };
        let now = self.engine.clock().now();
        let mut state = self.engine.state();
        let Some(outcome) = state.waiters.take_outcome(id) else {
            state.waiters.set_waker(id, cx.waker());
            return Poll::Pending;
        };
        let outcome = outcome.and_then(|granted| state.hand_over(now, granted, min_hold));
        drop(state);
        self.stage = Stage::Answered;
        Poll::Ready(outcome)
    }
}

impl Drop for WaiterHandle {
    fn drop(&mut self) {
        if let Stage::Queued(id, _) = self.stage {
            let now = self.engine.clock().now();
            self.engine.state().cancel(now, id);
        }
    }
}

impl fmt::Debug for WaiterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WaiterHandle").field(&self.id()).finish()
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
    pub(crate) const fn new(engine: Engine, lease: LeaseId) -> Self {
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
