//! Reads and changes the [marks](pawl_lock::mark) of keys. [`super::once`] acquires the leases
//! whose runs they record.

use std::{rc::Rc, time::Duration};

use pawl_lock::{
    Instant, Key, LossReason, Occurrence,
    mark::{DEFAULT_KEEP, LastSuccess, Mark, MarkChange, MarkRequest, MarkResponse},
    slot::SlotEvent,
};

use super::guest::ForgetPlan;
use crate::engine::{
    AcquireOptions, Engine, EngineError, LeaseId, Policy, backend::PolicyBackend,
    calls::window::CallClass, leases::ended::LeaseEnd, options::check_keep,
    waiters::grant::UndeliveredLease,
};

impl Engine {
    /// Marks the run of a lease as done, and releases the lease. Succeeds once the backend has
    /// stored the mark. Repeating a successful call also succeeds. `keep` overrides the value that
    /// the acquire specified.
    ///
    /// This method is not cancel safe. If the future is dropped, the mark may be written while the
    /// lease stays active.
    ///
    /// # Errors
    /// * [`EngineError::Lost`], [`EngineError::Released`] or [`EngineError::UnknownLease`] if the
    ///   lease is not active.
    /// * [`EngineError::NotOnce`] if the lease does not belong to a run, or
    ///   [`EngineError::Invalid`] if `keep` is out of range. The lease is not released.
    /// * [`EngineError::Backend`] if the backend has not responded by the lease's deadline. The
    ///   mark may have been written. The lease is not released, so the call can be retried.
    pub async fn mark_done(&self, id: &LeaseId, keep: Option<Duration>) -> Result<(), EngineError> {
        let Ok(lease) = self.get_lease(id) else {
            // The lease has ended, but its keys may still be reserved for the owner.
            let _ = self.release(id).await;
            return self
                .state()
                .leases
                .ended
                .ensure_ended_as(id, LeaseEnd::Done);
        };
        let (backend, pending, history) = {
            let mut state = self.state();
            let lease = state.leases.get_mut(id)?;
            let pending = lease.mark.as_deref_mut().ok_or(EngineError::NotOnce)?;
            pending.is_requested = true;
            (Rc::clone(&lease.backend), pending.clone(), lease.history)
        };

        let request = MarkRequest {
            key: lease.grants[0].key.clone(),
            hold: pending.hold,
            token: lease.grants[0].token,
            change: MarkChange::Add {
                keep: keep.map_or(Ok(pending.keep), |keep| {
                    check_keep(&pending.occurrence, keep)
                })?,
                occurrence: pending.occurrence.clone(),
                owner: lease.owner.clone(),
            },
        };
        let retry_until = lease.deadline.instant();
        let response = self.change_mark(&backend, &request, retry_until).await?;

        let end = match response {
            MarkResponse::Applied => LeaseEnd::Done,
            MarkResponse::NotOwner => LeaseEnd::Lost(LossReason::NotOwner),
        };

        // The backend's response decides the result, even if the lease has ended in the meantime.
        // Only a concurrent retry of this call that has already succeeded takes precedence.
        match self.begin_end(id, end, SlotEvent::Release) {
            Ok(Some(sent)) => sent.await,
            Ok(None) => {}
            Err(_) => {
                let now = self.clock().now();
                let leases = &mut self.state().leases;
                if end == LeaseEnd::Done && leases.ended.ensure_ended_as(id, end).is_err() {
                    let occurrence = &pending.occurrence;
                    let log = &mut leases.history;
                    log.record_late_mark(now, &lease, occurrence, history.is_listed);
                }
                leases.ended.overrule(now, *id, end);
            }
        }
        self.state()
            .leases
            .ended
            .ensure_ended_as(id, LeaseEnd::Done)
    }

    /// Removes `occurrence` from a key's mark, or else the whole mark, so that those runs can be
    /// repeated. Returns how many of them were done.
    ///
    /// The mark is removed under a lease of its own, so the call waits for a run in progress, for
    /// up to `wait`. Dropping the future releases that lease, and the mark may have been removed.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::acquire`], and [`EngineError::NotForgotten`] if the backend
    /// no longer had the hold. After [`EngineError::Backend`], the mark may have been removed.
    pub async fn forget(
        &self,
        policy: &Rc<Policy>,
        key: Key,
        occurrence: Option<Occurrence>,
        wait: Option<Duration>,
    ) -> Result<usize, EngineError> {
        let started = self.clock().now();
        let wait = wait.unwrap_or(policy.serving_backend()?.settings().wait);
        let ForgetPlan::Acquire(ttl) = self.plan_forget(policy, &key).await? else {
            return Ok(0);
        };
        let options = AcquireOptions {
            ttl,
            wait: Some(wait),
            // Forgetting is not a run, so the policy's `minHold` must not delay the next one.
            min_hold: Some(Duration::ZERO),
            ..AcquireOptions::default()
        };
        let lease = self.acquire(policy, key.clone(), options).await?;

        let id = lease.lease_id;
        let _release_on_error = UndeliveredLease::new(self, id);
        let not_forgotten = || EngineError::NotForgotten { key: key.clone() };
        let backend = Rc::clone(&self.state().leases.get(&id)?.backend);
        // Otherwise a delayed request could remove the mark of a run that the same hold serves.
        let hold = self.state().seal(&id, Duration::ZERO);

        let request = MarkRequest {
            key: key.clone(),
            hold: hold.ok_or_else(not_forgotten)?,
            token: lease.grants[0].token,
            change: occurrence
                .clone()
                .map_or(MarkChange::Forget, MarkChange::ForgetOccurrence),
        };
        let retry_until = lease.deadline.instant().min(started.saturating_add(wait));
        let query = self.query(&backend.client, CallClass::Admitted);
        let mark = query
            .retrying_until(retry_until)
            .read_mark(&key, occurrence.as_ref())
            .await?;
        let response = self.change_mark(&backend, &request, retry_until).await?;

        // As in `mark_done`, the backend's response decides the result.
        let _ = self.release(&id).await;

        if response == MarkResponse::NotOwner {
            return Err(not_forgotten());
        }

        let occurrences = mark.map_or(0, |mark| match occurrence {
            Some(_) => usize::from(mark.is_done),
            None => mark.occurrence_count,
        });
        if occurrences == 0 {
            return Ok(0);
        }

        tracing::warn!(
            policy = %policy.name(),
            key = self.state().leases.history.format_key(&key),
            occurrence = occurrence.as_ref().map(Occurrence::as_str),
            occurrences,
            "removed the mark of a key on request"
        );
        Ok(occurrences)
    }

    /// Returns the newest successful run of a key, or `None` if the key has no mark. This changes
    /// nothing at the backend, and is not retried.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::inspect`].
    pub async fn last_success(
        &self,
        policy: &Policy,
        key: &Key,
    ) -> Result<Option<LastSuccess>, EngineError> {
        let mark = self.inspect_mark(policy, key, None).await?;
        Ok(mark.map(|mark| mark.last_success))
    }

    /// Returns a key's mark, which says whether `occurrence` is done, or `None` if the key has no
    /// mark. This changes nothing at the backend, and is not retried.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::inspect`].
    pub async fn inspect_mark(
        &self,
        policy: &Policy,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, EngineError> {
        let backend = policy.serving_backend()?;
        backend.settings().check_key_or_base_allowed(key)?;

        let query = self.query(&backend.client, CallClass::New);
        query.read_mark(key, occurrence).await
    }

    /// Reads a key's mark, and returns the error for a run that must not start: its occurrence is
    /// done, or it has the default `keep` and the mark is a burst.
    pub(super) async fn check_done(
        &self,
        backend: &Rc<PolicyBackend>,
        class: CallClass,
        key: &Key,
        (occurrence, keep): &(Occurrence, Duration),
        retry_until: Instant,
    ) -> Result<Option<EngineError>, EngineError> {
        let query = self.query(&backend.client, class);
        let mark = query
            .retrying_until(retry_until)
            .read_mark(key, Some(occurrence))
            .await?;

        Ok(match mark {
            Some(mark) if mark.is_done => Some(EngineError::Done {
                key: key.clone(),
                occurrence: occurrence.clone(),
                run: Some(mark.last_success).filter(|newest| newest.occurrence == *occurrence),
            }),
            Some(Mark {
                burst_remaining: Some(retry_after),
                ..
            }) if *keep == DEFAULT_KEEP => Some(EngineError::TooManyOccurrences {
                key: key.clone(),
                retry_after,
            }),
            _ => None,
        })
    }

    async fn change_mark(
        &self,
        backend: &Rc<PolicyBackend>,
        request: &MarkRequest,
        retry_until: Instant,
    ) -> Result<MarkResponse, EngineError> {
        let class = match request.change {
            MarkChange::Add { .. } => CallClass::Completion,
            MarkChange::Forget | MarkChange::ForgetOccurrence(_) => CallClass::Admitted,
        };
        let query = self.query(&backend.client, class);
        query.retrying_until(retry_until).change_mark(request).await
    }
}
