//! Runs that must happen only once. A run combines an ordinary lease of its job's key with the
//! key's [mark](pawl_lock::mark), which lists the occurrences that are done.
//!
//! The *runner*, which is the owner of the lease, [adds its occurrence](super::mark) before it
//! releases the lease, and the backend accepts that only while the runner's hold is valid. Each
//! caller reads the mark after it has acquired the lease, so it sees what every earlier runner
//! added. The hold is sealed, which means that it serves no later lease. Otherwise a delayed change
//! could be accepted while the same hold serves the next runner.

use std::{cell::Cell, rc::Rc, time::Duration};

use pawl_lock::{Key, Occurrence, lease::LeaseKind};

use crate::engine::{
    AcquireOptions, Engine, EngineError, OnceOptions, Policy, WaiterHandle,
    calls::window::CallClass,
    leases::table::PendingMark,
    options::AcquireDurations,
    waiters::{
        grant::UndeliveredLease,
        handle::{HandleState, QueuePlace},
        table::AcquireResult,
    },
};

impl Engine {
    /// Validates the acquire of a `once` run, and returns a handle that performs it when polled.
    pub(crate) fn begin_once(
        &self,
        policy: &Rc<Policy>,
        key: Key,
        options: AcquireOptions,
        durations: AcquireDurations,
        once: OnceOptions,
    ) -> Result<WaiterHandle, EngineError> {
        let keep = once.resolve_keep()?;
        policy.settings().check_key_allowed(&key)?;

        let engine = self.clone();
        let policy = Rc::clone(policy);
        let place = Rc::<Cell<_>>::default();
        let shared_place = Rc::clone(&place);
        let steps = async move {
            engine
                .acquire_once(
                    &policy,
                    key,
                    options,
                    durations,
                    (once.occurrence, keep),
                    &shared_place,
                )
                .await
        };

        Ok(WaiterHandle::new(
            self.clone(),
            HandleState::Composed {
                steps: Box::pin(steps),
                place,
                permits: Box::default(),
            },
        ))
    }

    /// Acquires the lease of a run. Checks whether the mark lets it start before it queues, after
    /// the grant, and before a refusal. Stores its place in the queue in `place`, so that the
    /// handle can report its position. `run` is its occurrence and its `keep`.
    async fn acquire_once(
        &self,
        policy: &Policy,
        key: Key,
        options: AcquireOptions,
        durations: AcquireDurations,
        run: (Occurrence, Duration),
        place: &Cell<Option<QueuePlace>>,
    ) -> AcquireResult {
        let started = self.clock().now();
        let mut backend = self.state().serving_backend(policy)?;

        // Check the mark first. Otherwise the callers of a completed run would take the lease one
        // after another, and try-locks would be told that the run is in progress. A transient
        // error is ignored here, because the acquire below waits for the backend or reports its own
        // error.
        let done = self
            .check_done(&backend, CallClass::New, &key, &run, started)
            .await;
        // The policy may have changed during the call.
        backend = self.state().serving_backend(policy)?;
        let waiter = match done {
            Ok(Some(done)) => Err(done),
            Err(error) if !error.is_transient_backend_error() => Err(error),
            _ => {
                // `minHold` is applied below, once it is certain that this caller gets the run.
                let min_hold = Duration::ZERO;
                self.enqueue(
                    &backend,
                    key.clone().into(),
                    LeaseKind::Lock,
                    options,
                    AcquireDurations {
                        min_hold,
                        ..durations
                    },
                )
            }
        };
        let waiter = waiter
            .inspect_err(|error| backend.shared.metrics.record_refusal(error.result_label()))?;
        place.set(waiter.place());

        // An edit may replace the backend during the wait, which must not keep the old one open.
        drop(backend);
        let granted = match waiter.await {
            // The run may have completed in the meantime, with its `minHold` or the next holder
            // still keeping the key closed.
            Err(held) if held.is_busy() => {
                let Some(backend) = policy.backend() else {
                    return Err(held);
                };
                // Without the mark, `held` could make the caller wait for a run that is done.
                let done = self
                    .check_done(&backend, CallClass::Admitted, &key, &run, started)
                    .await?;
                return Err(done.unwrap_or(held));
            }
            granted => granted?,
        };

        // Check again while holding the lease, because an earlier runner may have finished since
        // the first check.
        let id = granted.lease_id;
        let undelivered = UndeliveredLease::new(self, id);
        let backend = Rc::clone(&self.state().leases.get(&id)?.backend);
        let hold = self.state().seal(&id, Duration::ZERO);
        let retry_until = granted
            .deadline
            .instant()
            .min(started.saturating_add(durations.wait));
        let check = self.check_done(&backend, CallClass::Admitted, &key, &run, retry_until);
        if let Some(done) = check.await? {
            return Err(done);
        }

        // Deliver the lease, and remember what `mark_done` has to add to the mark.
        let (occurrence, keep) = run;
        let now = self.clock().now();
        let claimed = self.state().claim_grant(now, granted, durations.min_hold)?;
        let granted = self.refresh_grant(claimed).await?;
        self.state().leases.get_mut(&id)?.mark = hold.map(|hold| {
            Box::new(PendingMark {
                hold,
                occurrence,
                keep,
                is_requested: false,
            })
        });

        undelivered.mark_delivered();
        Ok(granted)
    }
}
