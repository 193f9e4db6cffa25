//! Runs that must happen only once. A run combines an ordinary lease with a mark at the backend,
//! which records that the run is done.
//!
//! The *runner*, which is the owner of the lease, writes the mark before it releases the lease, and
//! the backend accepts the mark only while the runner's hold is valid. Each caller reads the mark
//! after it has acquired the lease, so it sees any mark that an earlier runner wrote. The hold is
//! sealed, which means that it serves no later lease. Otherwise a delayed mark could be accepted
//! while the same hold serves the next runner.

use std::{cell::Cell, cmp::Reverse, rc::Rc, time::Duration};

use pawl_lock::{
    Instant, Key, LossReason,
    backend::{Mark, NewMark, RetryAdvice},
    slot::WaiterId,
};

use super::handle::HandleState;
use crate::{
    engine::{
        AcquireOptions, Engine, EngineError, LeaseId, LimitKind, Policy, WaiterHandle,
        options::{AcquireDurations, check_range},
        state::{ended_leases::LeaseEnd, policy_backend::PolicyBackend, waiters::AcquireResult},
    },
    metrics::BackendOperation,
};

/// How long a mark stays valid if the caller does not set `keep`.
pub const DEFAULT_MARK_LIFETIME: Duration = Duration::from_hours(24);

/// The shortest `keep` that a caller may request.
const MIN_MARK_LIFETIME: Duration = Duration::from_secs(1);

/// The longest `keep` that a caller may request.
const MAX_MARK_LIFETIME: Duration = Duration::from_hours(30 * 24);

/// The delay before the first retry of a failed mark call.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum delay between retries of a failed mark call.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// A guard that releases a lease on drop, unless the lease has been delivered to its caller.
struct UndeliveredLease<'a> {
    engine: &'a Engine,
    /// Cleared when the lease is delivered.
    lease_id: Option<LeaseId>,
}

impl Drop for UndeliveredLease<'_> {
    fn drop(&mut self) {
        if let Some(id) = &self.lease_id {
            self.engine.release_now(id);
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
        durations: AcquireDurations,
        keep_mark_for: Duration,
    ) -> Result<WaiterHandle, EngineError> {
        check_range("keep", keep_mark_for, MIN_MARK_LIFETIME, MAX_MARK_LIFETIME)?;
        policy.settings().check_key_allowed(&key)?;

        let engine = self.clone();
        let policy = Rc::clone(policy);
        let waiter_id = Rc::<Cell<_>>::default();
        let shared_waiter_id = Rc::clone(&waiter_id);
        let steps = async move {
            engine
                .acquire_once(
                    &policy,
                    key,
                    options,
                    durations,
                    keep_mark_for,
                    &shared_waiter_id,
                )
                .await
        };

        Ok(WaiterHandle::new(
            self.clone(),
            HandleState::Once(Box::pin(steps), waiter_id),
        ))
    }

    /// Acquires the lease of a run, and checks for a mark both before and after the grant. Stores
    /// the id of the waiter in `waiter_id`, so that the handle can report its queue position.
    async fn acquire_once(
        &self,
        policy: &Policy,
        key: Key,
        options: AcquireOptions,
        durations: AcquireDurations,
        keep_mark_for: Duration,
        waiter_id: &Cell<Option<WaiterId>>,
    ) -> AcquireResult {
        let started = self.clock().now();
        let backend = self.state().serving_backend(policy)?;
        let done_error = |mark| EngineError::Done {
            key: key.clone(),
            mark,
        };

        // Check for a mark first. Otherwise the callers of a completed run would take the lease one
        // after another, and try-locks would be told that the run is in progress. An error is
        // ignored here, because the acquire below waits for the backend or reports its own error.
        let mark = self.read_mark(&backend, &key, started).await;
        // The policy may have changed during the call.
        let backend = self.state().serving_backend(policy)?;
        let waiter = match mark {
            Ok(Some(mark)) => Err(done_error(mark)),
            _ => backend.check_mark_limit(started).and_then(|()| {
                // `minHold` is applied below, once it is certain that this caller gets the run.
                let min_hold = Duration::ZERO;
                self.enqueue(
                    &backend,
                    key.clone().into(),
                    options,
                    AcquireDurations {
                        min_hold,
                        ..durations
                    },
                )
            }),
        };
        let waiter =
            waiter.inspect_err(|error| backend.metrics.record_refusal(error.result_label()))?;
        waiter_id.set(waiter.id());

        let granted = match waiter.await {
            // The run may have completed in the meantime, with its `minHold` or an ordinary lock
            // still keeping the key closed.
            Err(held @ EngineError::Held { .. }) if !durations.wait.is_zero() => {
                let mark = self.read_mark(&backend, &key, started).await;
                return Err(mark.ok().flatten().map_or(held, done_error));
            }
            granted => granted?,
        };

        // Check again while holding the lease, because an earlier runner may have finished since
        // the first check.
        let id = granted.lease_id;
        let mut undelivered = UndeliveredLease {
            engine: self,
            lease_id: Some(id),
        };
        let hold = self.state().seal(&id, Duration::ZERO);
        let retry_until = granted
            .deadline
            .instant()
            .min(started.saturating_add(durations.wait));
        if let Some(mark) = self.read_mark(&backend, &key, retry_until).await? {
            return Err(done_error(mark));
        }

        // Deliver the lease, and remember the mark that `mark_done` has to write.
        let now = self.clock().now();
        let granted = self.state().claim_grant(now, granted, durations.min_hold)?;
        let token = granted.grants[0].token;
        self.state().leases.get_mut(&id)?.mark = hold.map(|hold| {
            Box::new(NewMark {
                hold,
                token,
                keep_for: keep_mark_for,
            })
        });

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
    pub async fn mark_done(&self, id: &LeaseId) -> Result<(), EngineError> {
        let Ok(lease) = self.get_lease(id) else {
            return self
                .state()
                .leases
                .ended
                .ensure_ended_as(id, LeaseEnd::Done);
        };
        let (backend, new_mark) = {
            let state = self.state();
            let lease = state.leases.get(id)?;
            let new_mark = lease.mark.as_deref().ok_or(EngineError::NotOnce)?;
            (Rc::clone(&lease.backend), *new_mark)
        };

        let key = &lease.grants[0].key;
        let retry_until = lease.deadline.instant();
        let mark = self
            .call_mark(&backend, key, Some(new_mark), retry_until)
            .await?;

        // An error only means that the lease has ended in the meantime. The backend's response to
        // the mark decides the result.
        let confirm = false;
        let _ = self.release(id, confirm).await;

        let now = self.clock().now();
        let ended = &mut self.state().leases.ended;
        if ended.ensure_ended_as(id, LeaseEnd::Done).is_ok() {
            // A concurrent retry of this call has already succeeded.
            return Ok(());
        }

        let end = if mark.is_some_and(|mark| mark.token == new_mark.token) {
            let expires_at = now.saturating_add(new_mark.keep_for);
            backend.mark_expiries.borrow_mut().push(Reverse(expires_at));
            LeaseEnd::Done
        } else {
            LeaseEnd::Lost(LossReason::NotOwner)
        };
        ended.replace(now, *id, end);
        ended.ensure_ended_as(id, LeaseEnd::Done)
    }

    /// Reads the mark of a run. Transient errors are retried as in [`Self::call_mark`].
    async fn read_mark(
        &self,
        backend: &PolicyBackend,
        key: &Key,
        retry_until: Instant,
    ) -> Result<Option<Mark>, EngineError> {
        self.call_mark(backend, key, None, retry_until).await
    }

    /// Tries to write `new_mark` if there is one, and returns the key's mark. Retries transient
    /// errors with a backoff as long as the next call would start before `retry_until`.
    async fn call_mark(
        &self,
        backend: &PolicyBackend,
        key: &Key,
        new_mark: Option<NewMark>,
        retry_until: Instant,
    ) -> Result<Option<Mark>, EngineError> {
        let mut backoff = INITIAL_BACKOFF;
        let summarize = |mark: &Option<Mark>| match (mark, new_mark) {
            (None, _) => "not_done",
            (Some(mark), Some(new_mark)) if mark.token == new_mark.token => "written",
            (Some(_), _) => "done",
        };

        loop {
            let call = backend.opened.client.mark(key, new_mark);
            match self
                .call_with_timeout(backend, key, BackendOperation::Mark, call, summarize)
                .await
            {
                Err(EngineError::Backend { error, .. })
                    if error.retry_advice() == RetryAdvice::Backoff
                        && self.clock().now().saturating_add(backoff) < retry_until => {}
                result => return result,
            }

            self.clock().sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}

impl PolicyBackend {
    /// Forgets expired marks, and refuses a new run if this sidecar still has `keys.maxMarks` valid
    /// ones.
    fn check_mark_limit(&self, now: Instant) -> Result<(), EngineError> {
        let mut marks = self.mark_expiries.borrow_mut();
        while marks.peek().is_some_and(|Reverse(expiry)| *expiry <= now) {
            marks.pop();
        }

        let max_marks = self.settings.borrow().max_marks as usize;
        if marks.len() >= max_marks {
            return Err(EngineError::limit_reached(LimitKind::MaxMarks, max_marks));
        }
        Ok(())
    }
}
