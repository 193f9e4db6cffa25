//! Runs that must happen only once. A run combines an ordinary lease with a mark at the backend,
//! which records that the run is done.
//!
//! The runner writes the mark before it releases the lease, and the backend accepts the mark only
//! while the runner's hold is valid. Each caller reads the mark after it has acquired the lease, so
//! it sees any mark that an earlier runner wrote. The hold is sealed, so that a delayed mark cannot
//! be accepted while the same hold serves the next runner.

use std::{cell::Cell, cmp::Reverse, rc::Rc, time::Duration};

use pawl_lock::{
    Instant, Key, LossReason,
    backend::{Mark, NewMark, RetryAdvice},
    slot::WaiterId,
};

use super::handle::Stage;
use crate::{
    engine::{
        AcquireOptions, Engine, EngineError, LeaseId, Limit, Policy, WaiterHandle,
        options::{Times, within},
        state::{ended_leases::End, policy_backend::PolicyBackend, waiters::Outcome},
    },
    metrics::Operation,
};

/// How long a mark stays valid if the caller does not set `keep`.
pub const DEFAULT_KEEP: Duration = Duration::from_hours(24);

/// The shortest `keep` that a caller may request.
const MIN_KEEP: Duration = Duration::from_secs(1);

/// The longest `keep` that a caller may request.
const MAX_KEEP: Duration = Duration::from_hours(30 * 24);

/// The delay before the first retry of a failed mark call.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum delay between retries of a failed mark call.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// A guard that releases a lease on drop, unless the lease has been delivered to its caller.
struct Undelivered<'a> {
    engine: &'a Engine,
    /// Cleared when the lease is delivered.
    lease_id: Option<LeaseId>,
}

impl Drop for Undelivered<'_> {
    fn drop(&mut self) {
        if let Some(id) = &self.lease_id {
            self.engine.give_up(id);
        }
    }
}

impl Engine {
    /// Validates the acquire of a `once` run, and returns a handle that performs it when polled.
    pub(crate) fn begin_once(
        &self,
        policy: &Rc<Policy>,
        key: Key,
        options: AcquireOptions,
        times: Times,
        keep: Duration,
    ) -> Result<WaiterHandle, EngineError> {
        within("keep", keep, MIN_KEEP, MAX_KEEP)?;
        policy.settings().admit(&key)?;

        let engine = self.clone();
        let policy = Rc::clone(policy);
        let waiter = Rc::<Cell<_>>::default();
        let shown = Rc::clone(&waiter);
        let steps = async move {
            engine
                .once(&policy, key, options, times, keep, &waiter)
                .await
        };

        Ok(WaiterHandle::new(
            self.clone(),
            Stage::Once(Box::pin(steps), shown),
        ))
    }

    /// Acquires the lease of a run, and checks for a mark both before and after the grant. Stores
    /// the id of the waiter in `waiter_id`, so that the handle can report its queue position.
    async fn once(
        &self,
        policy: &Policy,
        key: Key,
        options: AcquireOptions,
        times: Times,
        keep: Duration,
        shown: &Cell<Option<WaiterId>>,
    ) -> Outcome {
        let started = self.clock().now();
        let service = self.state().serving(policy)?;
        let done = |mark| EngineError::Done {
            key: key.clone(),
            mark,
        };

        // Check for a mark first. Otherwise the callers of a completed run would take the lease one
        // after another, and try-locks would be told that the run is in progress. An error is
        // ignored here, because the acquire below waits for the backend or reports its own error.
        let mark = self.ask_mark(&service, &key, None, started).await;
        let service = self.state().serving(policy)?;
        let waiter = match mark {
            Ok(Some(mark)) => Err(done(mark)),
            _ => service.check_marks(started).and_then(|()| {
                let min_hold = Duration::ZERO;
                self.enter(
                    &service,
                    key.clone().into(),
                    options,
                    Times { min_hold, ..times },
                )
            }),
        };
        let waiter = waiter.inspect_err(|error| service.metrics.refused(error.category()))?;
        shown.set(waiter.id());

        let granted = match waiter.await {
            // The run may have completed in the meantime, with its `minHold` or an ordinary lock
            // still keeping the key closed.
            Err(held @ EngineError::Held { .. }) if !times.wait.is_zero() => {
                let mark = self.ask_mark(&service, &key, None, started).await;
                return Err(mark.ok().flatten().map_or(held, done));
            }
            granted => granted?,
        };

        // Check again while holding the lease, because an earlier runner may have finished since
        // the first check.
        let id = granted.lease_id;
        let mut undelivered = Undelivered {
            engine: self,
            lease_id: Some(id),
        };
        let hold = self.state().seal(&id, Duration::ZERO);
        let until = granted
            .deadline
            .instant()
            .min(started.saturating_add(times.wait));
        if let Some(mark) = self.ask_mark(&service, &key, None, until).await? {
            return Err(done(mark));
        }

        let now = self.clock().now();
        let granted = self.state().hand_over(now, granted, times.min_hold)?;
        let token = granted.grants[0].token;
        self.state().leases.get_mut(&id)?.mark =
            hold.map(|hold| Box::new(NewMark { hold, token, keep }));

        undelivered.lease_id = None;
        Ok(granted)
    }

    /// Marks the run of a lease as done, and releases the lease. Succeeds once the backend has
    /// stored the mark. Repeating a successful call also succeeds.
    ///
    /// This method is not cancel safe. If the future is dropped, the mark may be written while the
    /// lease stays active.
    ///
    /// # Errors
    /// * [`EngineError::Lost`], [`EngineError::Released`] or [`EngineError::UnknownLease`] if the
    ///   lease is not active. This call has not written a mark.
    /// * [`EngineError::NotOnce`] if the lease does not belong to a run.
    /// * [`EngineError::Backend`] if the backend has not responded by the lease's deadline. The
    ///   mark may have been written. The lease is not released, so the call can be retried.
    pub async fn finish(&self, id: &LeaseId) -> Result<(), EngineError> {
        let Ok(lease) = self.lease(id) else {
            return self.state().leases.ended.check(id, End::Done);
        };
        let (service, new) = {
            let state = self.state();
            let lease = state.leases.get(id)?;
            let new = lease.mark.as_deref().ok_or(EngineError::NotOnce)?;
            (Rc::clone(&lease.service), *new)
        };

        let key = &lease.grants[0].key;
        let until = lease.deadline.instant();
        let mark = self.ask_mark(&service, key, Some(new), until).await?;

        // An error only means that the lease has ended in the meantime. The backend's response to
        // the mark decides the result.
        let _ = self.release(id, false).await;

        let now = self.clock().now();
        let ended = &mut self.state().leases.ended;
        if ended.check(id, End::Done).is_ok() {
            // A concurrent retry of this call has already succeeded.
            return Ok(());
        }

        let end = if mark.is_some_and(|mark| mark.token == new.token) {
            let ends = now.saturating_add(new.keep);
            service.marks.borrow_mut().push(Reverse(ends));
            End::Done
        } else {
            End::Lost(LossReason::NotOwner)
        };
        ended.change(now, *id, end);
        ended.check(id, End::Done)
    }

    /// Calls [`pawl_lock::Backend::mark`], and retries transient errors with a backoff as long as
    /// the next attempt would start before `until`.
    async fn ask_mark(
        &self,
        service: &PolicyBackend,
        key: &Key,
        new: Option<NewMark>,
        until: Instant,
    ) -> Result<Option<Mark>, EngineError> {
        let mut pause = INITIAL_BACKOFF;
        loop {
            let call = service.backend.backend.mark(key, new);
            match self.ask(service, Operation::Mark, call).await {
                Err(EngineError::Backend { error, .. })
                    if error.retry() == RetryAdvice::Backoff
                        && self.clock().now().saturating_add(pause) < until => {}
                answer => return answer,
            }

            self.clock().sleep(pause).await;
            pause = (pause * 2).min(MAX_BACKOFF);
        }
    }
}

impl PolicyBackend {
    /// Forgets expired marks, and refuses a new run if this sidecar still has `keys.maxMarks` valid
    /// ones.
    fn check_marks(&self, now: Instant) -> Result<(), EngineError> {
        let mut marks = self.marks.borrow_mut();
        while marks.peek().is_some_and(|Reverse(end)| *end <= now) {
            marks.pop();
        }

        let most = self.settings.borrow().max_marks as usize;
        if marks.len() >= most {
            return Err(EngineError::at_limit(Limit::MaxMarks, most));
        }
        Ok(())
    }
}
