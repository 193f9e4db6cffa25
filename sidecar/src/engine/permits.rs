//! Acquires one [permit](pawl_lock::permit) of a semaphore. This is composed of ordinary acquires,
//! called *steps*, so each permit has its own tokens, renewal and loss on every backend.
//!
//! * A **try** [looks for a free permit](try_each), and asks for one at a time. Asking for all at
//!   once would make simultaneous callers refuse each other, although there are enough permits.
//! * A **waiter** first takes the gate for its N, which gives the policy's order. It then tries
//!   each permit, queues at all of them, keeps the first grant, and leaves the gate. So only one
//!   waiter for each N has several queue entries. The limit does not depend on the gate: losing it
//!   costs only the order (slot rule: Semaphores).
//! * A caller that **skips** if all permits are held bypasses the gate, because a place in that
//!   queue says nothing about the permits.
//!
//! Each step counts towards the limits, but only the acquire as a whole is refused because of them,
//! and appears in the metrics of acquires. Dropping a step gives back whatever it has been granted
//! (invariant: Cancellation).

use std::{cell::Cell, convert::Infallible, future::pending, rc::Rc, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use pawl_lock::{
    Instant, Key,
    backend::BusyReason,
    lease::{LeaseKind, LockMode, RenewMode},
    permit::{PermitCount, SemaphoreKeys},
    profile::ExpiryMode,
};

use super::{
    AcquireKeys, AcquireOptions, Engine, EngineError, FieldError, LeaseInfo, LimitKind, Policy,
    WaiterHandle,
    leases::table::LeaseRole,
    options::AcquireDurations,
    waiters::{
        grant::UndeliveredLease,
        handle::{HandleState, QueuePlace},
        table::AcquireResult,
    },
};
use crate::metrics::PolicyMetrics;

mod try_each;

/// How often a try goes through the permits while split votes leave one of them without a holder.
const MAX_CONTENDED_ROUNDS: usize = 4;

/// How long a caller that skips queues at the permits before it starts over. This is enough for a
/// slot to confirm that its key is held, and it limits the age of such a confirmation.
const SKIP_STEP_WAIT: Duration = Duration::from_secs(1);

/// How long a caller waits at the gate before it first looks at the permits. Most waits are
/// shorter.
const FIRST_OBSERVATION_DELAY: Duration = Duration::from_millis(250);

/// The number of a permit and its lease, or why none was granted.
type PermitResult = Result<(u8, LeaseInfo), EngineError>;

/// An acquire of a permit that is in progress. Dropping it counts the acquire as cancelled, unless
/// it has finished.
struct PermitAcquire {
    engine: Engine,
    policy: Rc<Policy>,
    metrics: Rc<PolicyMetrics>,
    /// How the holds of the policy's backend expire.
    expiry: ExpiryMode,
    count: PermitCount,
    keys: SemaphoreKeys,
    options: AcquireOptions,
    durations: AcquireDurations,
    started_at: Instant,
    place: Rc<Cell<Option<QueuePlace>>>,
    is_counted: bool,
}

impl Engine {
    /// Validates the acquire of a permit, and returns a handle that performs it when polled.
    pub(crate) fn begin_permit(
        &self,
        policy: &Rc<Policy>,
        keys: AcquireKeys,
        count: PermitCount,
        options: AcquireOptions,
        durations: AcquireDurations,
    ) -> Result<WaiterHandle, EngineError> {
        let invalid = |problem| EngineError::Invalid {
            field: "permits",
            problem,
        };
        let conflict = |other| Err(invalid(FieldError::Conflict { other }));

        let base = match keys {
            AcquireKeys::Multiple(_) => return conflict("keys"),
            _ if options.once.is_some() => return conflict("once"),
            _ if options.mode == LockMode::Shared => return conflict("shared mode"),
            AcquireKeys::One(base) => base,
        };
        policy.settings().check_key_allowed(&base)?;
        let keys = SemaphoreKeys::new(&base, count).map_err(|_| invalid(FieldError::KeyTooLong))?;

        let backend = self.state().serving_backend(policy)?;
        let started_at = self.clock().now();
        self.state()
            .admit(started_at, &backend, &options, std::iter::once(&base))?;

        let place = Rc::default();
        let acquire = PermitAcquire {
            engine: self.clone(),
            policy: Rc::clone(policy),
            metrics: Rc::clone(&backend.shared.metrics),
            expiry: backend.client.profile.expiry,
            count,
            keys,
            options,
            durations,
            started_at,
            place: Rc::clone(&place),
            is_counted: false,
        };

        let state = HandleState::Composed {
            permits: acquire.keys.permits[..].into(),
            steps: Box::pin(acquire.run()),
            place,
        };
        Ok(WaiterHandle::new(self.clone(), state))
    }
}

impl PermitAcquire {
    async fn run(mut self) -> AcquireResult {
        let result = match self.obtain_permit().await {
            Ok((number, granted)) => self.deliver(number, granted).await,
            Err(mut error) => {
                if let EngineError::Held { permits, .. } = &mut error {
                    *permits = Some(self.count);
                }
                Err(error)
            }
        };

        self.is_counted = true;
        match &result {
            Ok(_) => self.metrics.record_grant(self.elapsed()),
            Err(error) => self.metrics.record_refusal(error.result_label()),
        }
        result
    }

    async fn obtain_permit(&self) -> PermitResult {
        let Some(gate) = &self.keys.gate else {
            return self.wait_for_any(Duration::MAX).await;
        };

        if self.durations.wait.is_zero() {
            self.try_any().await
        } else if self.options.skips_if_held {
            self.wait_unless_all_held().await
        } else {
            self.wait_in_order(gate).await
        }
    }

    /// Tries each permit, and repeats that if one of them may still be free.
    async fn try_any(&self) -> PermitResult {
        let mut result = self.try_each().await.result;
        for _ in 1..MAX_CONTENDED_ROUNDS {
            if refusal_reason(&result) == Some(BusyReason::Contended) {
                result = self.try_each().await.result;
            }
        }
        result
    }

    /// Waits for a permit until somebody is using each of them.
    async fn wait_unless_all_held(&self) -> PermitResult {
        let mut are_all_held = false;
        loop {
            // A try is enough, unless a permit may only be retained. Even then it has the last
            // word, because a permit may have become free since the queue confirmed it as held.
            let tried = self.try_each().await;
            match tried.result {
                result if (are_all_held || tried.is_certain) && allows_skip(&result) => {
                    return result;
                }
                Err(error) if may_end_by_waiting(&error) && self.has_time() => {}
                result => return result,
            }

            let result = self.wait_for_any(SKIP_STEP_WAIT).await;
            are_all_held = allows_skip(&result);
            match result {
                Err(error) if may_end_by_waiting(&error) => {}
                result => return result,
            }
        }
    }

    /// Waits for the gate, and then for a permit.
    async fn wait_in_order(&self, gate: &Key) -> PermitResult {
        let step = self.begin_gate(gate)?;
        let result = tokio::select! {
            biased;
            result = step => result,
            never = self.observe_permits(gate) => match never {},
        };

        let _gate = match result {
            Ok(lease) => Some(UndeliveredLease::new(&self.engine, lease.lease_id)),
            // If the time is up, a permit may still be free: the gate's holder may be dead, or
            // about to take another one. The try below finds that permit, or the true reason.
            Err(EngineError::Held { .. } | EngineError::LostWhileAcquiring { .. }) => None,
            Err(error) => return Err(error),
        };

        if self.has_time() {
            match self.try_each_without_grace().await {
                Err(error) if may_end_by_waiting(&error) => {}
                result => return result,
            }
        }

        if self.has_time() {
            self.wait_for_any(Duration::MAX).await
        } else {
            self.try_any().await
        }
    }

    /// Inspects the permits every half ttl, if their holds expire by observation. Otherwise a dead
    /// sidecar that had the gate and the permits would be waited for twice, one ttl for each.
    async fn observe_permits(&self, gate: &Key) -> Infallible {
        if self.expiry != ExpiryMode::Observed {
            pending::<!>().await;
        }

        let clock = self.engine.clock();
        let interval = self.durations.ttl.as_duration() / 2;
        clock.sleep(FIRST_OBSERVATION_DELAY).await;
        loop {
            let next_at = clock.now().saturating_add(interval);
            if self.claim_observation(gate, next_at) {
                // Only the side effect matters: the backend notes since when each hold is
                // unchanged.
                let inspect = |key| self.engine.inspect_admitted(&self.policy, key);
                join_all(self.keys.permits.iter().map(inspect)).await;
            }
            clock.sleep_until(next_at).await;
        }
    }

    /// Returns whether this caller is the one among the gate's local waiters that inspects the
    /// permits now. None does if the gate's holder is local, because that is queued at them.
    fn claim_observation(&self, gate: &Key, next_at: Instant) -> bool {
        let state = self.engine.state();
        let backend = self.policy.backend();
        let slot = backend.and_then(|backend| backend.slots_of(gate).last());
        let Some(entry) = slot.and_then(|slot| state.slots.get(slot)) else {
            return false;
        };

        let is_due = entry.observe_permits_at.get() <= self.engine.clock().now();
        if is_due {
            entry.observe_permits_at.set(next_at);
        }
        is_due && entry.usage.leases() == 0
    }

    /// Queues at all permits for at most `max_wait`, and keeps the first grant.
    async fn wait_for_any(&self, max_wait: Duration) -> PermitResult {
        let mut steps = FuturesUnordered::new();
        for (number, key) in (0..).zip(&self.keys.permits) {
            let step = self.begin_step(key, max_wait)?;
            self.place.set(step.place());
            steps.push(async move { (number, step.await) });
        }

        let mut refusals = Vec::new();
        while let Some((number, result)) = steps.next().await {
            match result {
                Ok(granted) => return Ok((number, granted)),
                Err(refusal @ EngineError::Held { .. }) => refusals.push(refusal),
                Err(error) => return Err(error),
            }
        }
        Err(most_relevant(refusals))
    }

    /// Starts the acquire of one permit's key, which waits for at most `max_wait`.
    fn begin_step(&self, key: &Key, max_wait: Duration) -> Result<WaiterHandle, EngineError> {
        let durations = AcquireDurations {
            wait: self.remaining_wait().min(max_wait),
            // `minHold` applies only to the grant that the caller gets.
            min_hold: Duration::ZERO,
            ..self.durations
        };
        // A single permit has no gate, so its own queue must order the waiters.
        let kind = match self.keys.gate {
            Some(_) => LeaseKind::Permit,
            None => LeaseKind::Lock,
        };
        self.enqueue(key, kind, self.options.clone(), durations)
    }

    /// Starts the acquire of the gate. Its lease belongs to this sidecar, so none of the caller's
    /// limits applies to it.
    fn begin_gate(&self, gate: &Key) -> Result<WaiterHandle, EngineError> {
        let options = AcquireOptions {
            renew: Some(RenewMode::Auto),
            is_attached: true,
            ..self.options.clone()
        };
        let durations = AcquireDurations {
            // If this sidecar dies, the other waiters are delayed for this long.
            ttl: self.durations.ttl.min(self.policy.settings().ttl),
            wait: self.remaining_wait(),
            max_hold: Duration::MAX,
            min_hold: Duration::ZERO,
        };

        let step = self.enqueue(gate, LeaseKind::Gate, options, durations)?;
        self.place.set(step.place().map(QueuePlace::behind_holder));
        Ok(step)
    }

    fn enqueue(
        &self,
        key: &Key,
        kind: LeaseKind,
        options: AcquireOptions,
        durations: AcquireDurations,
    ) -> Result<WaiterHandle, EngineError> {
        // The policy may have changed since the last step.
        let backend = self.engine.state().serving_backend(&self.policy)?;
        self.engine
            .enqueue(&backend, key.clone().into(), kind, options, durations)
    }

    /// Applies `minHold` to the grant of a step, and turns it into the caller's lease.
    async fn deliver(&self, number: u8, granted: LeaseInfo) -> AcquireResult {
        let engine = &self.engine;
        let id = granted.lease_id;
        let undelivered = UndeliveredLease::new(engine, id);

        let now = engine.clock().now();
        let min_hold = self.durations.min_hold;
        let claimed = engine.state().claim_grant(now, granted, min_hold)?;
        let granted = engine.refresh_grant(claimed).await?;
        engine.state().leases.get_mut(&id)?.role = LeaseRole::Permit(number);

        undelivered.mark_delivered();
        Ok(LeaseInfo {
            permit: Some(number),
            ..granted
        })
    }

    fn elapsed(&self) -> Duration {
        self.engine.clock().now().saturating_since(self.started_at)
    }

    /// Returns what is left of the caller's `wait`, which covers all steps.
    fn remaining_wait(&self) -> Duration {
        self.durations.wait.saturating_sub(self.elapsed())
    }

    fn has_time(&self) -> bool {
        !self.remaining_wait().is_zero()
    }
}

impl Drop for PermitAcquire {
    fn drop(&mut self) {
        if !self.is_counted {
            self.metrics.record_refusal("cancelled");
        }
    }
}

/// Returns whether an ordinary acquire with time left would wait after this error.
fn may_end_by_waiting(error: &EngineError) -> bool {
    error.is_transient_backend_error()
        || matches!(
            error,
            EngineError::Held { .. }
                | EngineError::LimitReached {
                    limit: LimitKind::Calls,
                    ..
                }
        )
}

const fn refusal_reason(result: &PermitResult) -> Option<BusyReason> {
    match result {
        Err(EngineError::Held { reason, .. }) => Some(*reason),
        _ => None,
    }
}

fn allows_skip(result: &PermitResult) -> bool {
    refusal_reason(result).is_some_and(BusyReason::allows_skip)
}

/// Returns the refusal that stands for those of all permits. It lets the caller skip its work only
/// if each of them does (invariant: No silent failure).
fn most_relevant(refusals: Vec<EngineError>) -> EngineError {
    let rank = |refusal: &EngineError| match refusal {
        EngineError::Held {
            reason,
            retry_after,
            ..
        } => Some((
            reason.allows_skip(),
            *reason != BusyReason::Contended,
            retry_after.unwrap_or(Duration::MAX),
        )),
        _ => None,
    };

    let refusal = refusals.into_iter().min_by_key(rank);
    refusal.expect("a semaphore has at least one permit")
}
