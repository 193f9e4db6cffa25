//! Runs that must happen once: an ordinary lease, and a mark at the backend that says that the run is done.
//!
//! The runner writes the mark before it releases the lease, and the backend accepts it only while the runner's hold stands. Each caller
//! reads the mark after it has the lease. So it sees the mark of every earlier runner that has one. The hold is sealed, because a mark
//! that arrives late must not find it serving the next runner.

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

/// How long a mark counts if the caller does not say.
pub const DEFAULT_KEEP: Duration = Duration::from_hours(24);
const KEEP: (Duration, Duration) = (Duration::from_secs(1), Duration::from_hours(30 * 24));
/// The bounds of the pause before a failed call is repeated.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Releases a lease unless its caller has received it.
struct Undelivered<'a>(&'a Engine, Option<LeaseId>);

impl Drop for Undelivered<'_> {
    fn drop(&mut self) {
        if let Some(id) = &self.1 {
            self.0.give_up(id);
        }
    }
}

impl Engine {
    /// Begins the acquire of a run.
    pub(crate) fn begin_once(
        &self,
        policy: &Rc<Policy>,
        key: Key,
        options: AcquireOptions,
        times: Times,
        keep: Duration,
    ) -> Result<WaiterHandle, EngineError> {
        within("keep", keep, KEEP.0, KEEP.1)?;
        policy.settings().admit(&key)?;
        let (engine, policy, waiter) = (self.clone(), Rc::clone(policy), Rc::<Cell<_>>::default());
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

    async fn once(
        &self,
        policy: &Policy,
        key: Key,
        options: AcquireOptions,
        times: Times,
        keep: Duration,
        shown: &Cell<Option<WaiterId>>,
    ) -> Outcome {
        let (started, service) = (self.clock().now(), self.state().serving(policy)?);
        let done = |mark| EngineError::Done {
            key: key.clone(),
            mark,
        };
        // Without this first look, callers of a run that is done would take the lease in turn, and those that only try would be
        // told that it is running. If it fails, the acquire waits for the backend or reports the error.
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
            // The run may have ended meanwhile, while its `minHold` or a plain lock keeps the key closed.
            Err(held @ EngineError::Held { .. }) if !times.wait.is_zero() => {
                let mark = self.ask_mark(&service, &key, None, started).await;
                return Err(mark.ok().flatten().map_or(held, done));
            }
            granted => granted?,
        };

        let id = granted.lease_id;
        let mut undelivered = Undelivered(self, Some(id));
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
        undelivered.1 = None;
        Ok(granted)
    }

    /// Marks the run of a lease as done, and releases the lease. It succeeds when the backend has the mark, and also if the same call
    /// has succeeded before.
    ///
    /// Not cancel safe: the mark may be written, and the lease stays.
    ///
    /// # Errors
    /// [`EngineError::Lost`], [`EngineError::Released`] and [`EngineError::UnknownLease`]: this call wrote no mark.
    /// [`EngineError::NotOnce`]. [`EngineError::Backend`] if the backend has not answered by the lease's deadline: the mark may be
    /// written, and the lease is not released, so that the call can be repeated.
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
        let (key, until) = (&lease.grants[0].key, lease.deadline.instant());
        let mark = self.ask_mark(&service, key, Some(new), until).await?;
        // An error means that the lease has ended meanwhile. The backend's answer counts.
        let _ = self.release(id, false).await;
        let (now, ended) = (self.clock().now(), &mut self.state().leases.ended);
        if ended.check(id, End::Done).is_ok() {
            // A repetition of this call was faster.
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

    /// Calls [`pawl_lock::Backend::mark`], and repeats a call that fails until `until`.
    async fn ask_mark(
        &self,
        service: &PolicyBackend,
        key: &Key,
        new: Option<NewMark>,
        until: Instant,
    ) -> Result<Option<Mark>, EngineError> {
        let mut pause = PAUSE.0;
        loop {
            let call = service.backend.backend.mark(key, new);
            match self.ask(service, Operation::Mark, call).await {
                Err(EngineError::Backend { error, .. })
                    if error.retry() == RetryAdvice::Backoff
                        && self.clock().now().saturating_add(pause) < until => {}
                answer => return answer,
            }
            self.clock().sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }
}

impl PolicyBackend {
    /// Refuses a new run while `keys.maxMarks` marks of this sidecar count.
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
