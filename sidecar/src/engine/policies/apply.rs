//! Adds, updates and removes policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use pawl_crds::conditions::reasons;
use pawl_lock::{Instant, LossReason, PolicyName, slot::SlotEvent};

use crate::{
    engine::{
        Engine, EngineError, OpenedBackend,
        backend::{PolicyBackend, mailbox::Mailbox},
        policy::{Policy, PolicyPhase, PolicyState},
        settings::{BackendOpener, OpenError, PolicySettings},
        shared_state::SharedBackendState,
        state::EngineState,
        timers::TimerKind,
    },
    metrics::Metrics,
};

/// How long leases on the old backend may stay active after a policy starts to move. This is long
/// enough for work in progress to finish, and short enough that whoever changed the policy sees the
/// change take effect.
pub const WITHDRAWAL_TIMEOUT: Duration = Duration::from_mins(1);

/// How many replaced backends a policy may have, each with its own connections.
const MAX_PREDECESSORS: usize = 4;

/// The result of applying a policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ApplyResult {
    /// The new settings are in effect.
    Serving,
    /// The backend cannot be opened and there is no previous one, so every operation on the policy
    /// fails with this error.
    Refused(OpenError),
    /// The new backend cannot be opened, or is at another location, so the previous version of the
    /// policy stays in effect.
    KeptPrevious(OpenError),
}

impl Engine {
    /// Replaces the set of served policies, and returns the result for each one. New policies are
    /// opened, changes apply to all later grants, and policies that are missing from the list are
    /// drained.
    pub fn apply_policies(
        &self,
        policies: Vec<PolicySettings>,
    ) -> BTreeMap<PolicyName, ApplyResult> {
        let now = self.clock().now();
        let names: BTreeSet<PolicyName> = policies
            .iter()
            .map(|settings| settings.name.clone())
            .collect();
        let mut state = self.state();

        let removed: Vec<Rc<Policy>> = state
            .policies
            .values()
            .filter(|policy| !names.contains(policy.name()))
            .cloned()
            .collect();
        for policy in removed {
            state.remove_policy(&policy);
            self.inner.metrics.remove_generation(policy.name().as_str());
        }

        let mut applied = BTreeMap::new();
        for settings in policies {
            let name = settings.name.clone();
            let generation = settings.origin.generation.unwrap_or(0);
            let result =
                state.apply_policy(now, &*self.inner.opener, &self.inner.metrics, settings);
            if result == ApplyResult::Serving {
                self.inner.metrics.set_generation(name.as_str(), generation);
            }
            applied.insert(name, result);
        }

        state.settle(now);
        state.close_emptied_backends();
        self.mark_status_stale();
        self.refresh_status(&state);

        applied
    }

    /// Removes a policy that is moving. Its waiters get an error that they may retry, and the
    /// leases that remain after `timeout` are revoked. A repeated call can only bring that forward,
    /// and applying the policy again cancels it.
    pub fn withdraw_policy(&self, name: &PolicyName, timeout: Duration) {
        let now = self.clock().now();
        let mut state = self.state();
        let policy = state.policies.get(name).map(Rc::clone);
        let Some((policy, backend)) = policy.and_then(|it| Some((Rc::clone(&it), it.backend()?)))
        else {
            return;
        };

        let latest = now.saturating_add(timeout);
        let deadline = policy.withdrawal_deadline().filter(|it| *it <= latest);
        if deadline.is_none() {
            let timer = TimerKind::WithdrawalTimeout(name.clone());
            state.timers.set(latest, timer);
            state.wakeups.driver.wake();
        }
        policy.state().borrow_mut().phase = PolicyPhase::Removed {
            backend: Rc::clone(&backend),
            deadline: deadline.or(Some(latest)),
        };

        let error = state.draining_error(&backend);
        state.retire_backend(&backend, &error);
        state.settle(now);
        self.mark_status_stale();
    }

    /// Turns a withdrawn policy into one that is only removed, so that its remaining leases are
    /// renewed until they end.
    pub fn cancel_withdrawal(&self, name: &PolicyName) {
        if let Some(policy) = self.state().policies.get(name)
            && let PolicyPhase::Removed { deadline, .. } = &mut policy.state().borrow_mut().phase
        {
            *deadline = None;
        }
        self.mark_status_stale();
    }

    /// Returns whether the engine has a policy with this name. A removed policy still counts while
    /// it has a lease, a hold or a call in flight.
    pub fn has_policy(&self, name: &PolicyName) -> bool {
        self.state().policies.contains_key(name)
    }
}

impl EngineState {
    /// Applies one policy: opens its backend if it has none, or updates or replaces the open one.
    /// To get to another location, a policy must be removed and drain first (invariant: One backend
    /// for each key).
    fn apply_policy(
        &mut self,
        now: Instant,
        opener: &dyn BackendOpener,
        metrics: &Metrics,
        settings: PolicySettings,
    ) -> ApplyResult {
        let settings = Rc::new(settings);
        let policy = self.policies.get(&settings.name).map(Rc::clone);

        match policy.as_ref().and_then(|policy| policy.backend()) {
            None => {
                let (phase, applied) = match opener.open(&settings.backend) {
                    Ok(opened) => {
                        let backend = self.start_backend(opened, metrics, &settings);
                        (PolicyPhase::Serving(backend), ApplyResult::Serving)
                    }
                    Err(error) => (
                        PolicyPhase::Refused(error.clone()),
                        ApplyResult::Refused(error),
                    ),
                };
                self.set_policy(settings, phase);
                applied
            }
            Some(backend) if backend.config.can_serve(&settings.backend) => {
                self.update_settings(&backend, &settings);
                self.serve_with(&backend);
                ApplyResult::Serving
            }
            // The latest settings may have a location id that the backend was not opened with.
            Some(backend)
                if backend
                    .settings()
                    .backend
                    .has_same_location(&settings.backend) =>
            {
                // A move or a removal is undone even if the new settings cannot be used yet.
                self.serve_with(&backend);
                match self.replace_backend(now, opener, &backend, &settings) {
                    Ok(()) => ApplyResult::Serving,
                    Err(error) => ApplyResult::KeptPrevious(error),
                }
            }
            Some(_) => ApplyResult::KeptPrevious(OpenError {
                reason: reasons::BACKEND_MOVED,
                message: "the policy is still open at another location".to_owned(),
            }),
        }
    }

    /// Lets a backend grant the leases of its policy, with the settings that it has.
    fn serve_with(&mut self, backend: &Rc<PolicyBackend>) {
        backend.shared.is_retiring.set(false);
        self.set_policy(backend.settings(), PolicyPhase::Serving(Rc::clone(backend)));
    }

    /// Serves new acquires with a new backend at the same location. The leases of `old` stay there
    /// until they end.
    fn replace_backend(
        &mut self,
        now: Instant,
        opener: &dyn BackendOpener,
        old: &Rc<PolicyBackend>,
        settings: &Rc<PolicySettings>,
    ) -> Result<(), OpenError> {
        if old.predecessor_count() >= MAX_PREDECESSORS {
            let message = format!(
                "{MAX_PREDECESSORS} earlier versions of spec.backend still have leases; this one \
                 takes effect when one of them has none"
            );
            let reason = reasons::DRAINING;
            return Err(OpenError { reason, message });
        }

        let opened = opener.open_replacement(&settings.backend)?;

        self.update_settings(old, settings);
        let mailbox = Mailbox::new(Arc::clone(&self.wakeups));
        let shared = Rc::clone(&old.shared);
        let backend = Rc::new(PolicyBackend::new(
            opened,
            &settings.backend,
            mailbox,
            shared,
        ));
        backend.succeed(old);
        self.new_backends.push(Rc::clone(&backend));
        self.serve_with(&backend);

        self.slots.reconfigure(old);
        self.move_waiters(now, &backend);
        self.slots.queue_close_if_empty(old);
        Ok(())
    }

    /// Queues the waiters of a backend's predecessors again at that backend, so that a standby does
    /// not depend on old settings indefinitely. Moving costs a waiter its place at the server. So a
    /// waiter whose wait ends soon is moved only if its calls to the old backend fail. A waiter
    /// with `skipIfHeld` is never moved, because it could mistake its own cancelled attempt for a
    /// holder.
    fn move_waiters(&mut self, now: Instant, backend: &Rc<PolicyBackend>) {
        let mut moved = Vec::new();
        for id in self.waiters.pending_ids(Some(backend)) {
            if let Some(waiter) = self.waiters.get(id)
                && let Some(entry) = self.slots.get(waiter.slot)
                && !waiter.skips_if_held
                && (waiter.wait_until.saturating_since(now) > WITHDRAWAL_TIMEOUT
                    || entry.slot.blocking_error().is_some())
            {
                moved.push((id, entry.key.clone()));
                self.dequeue(id);
            }
        }
        // The old slots must have forgotten the waiters before the new ones know them.
        self.settle(now);

        for (id, key) in moved.into_iter().rev() {
            if let Some(waiter) = self.waiters.get_mut(id).filter(|it| it.is_waiting()) {
                waiter.backend = Rc::clone(backend);
                self.acquire_next_key(id, key);
            }
        }
    }

    /// Inserts a policy or updates it in place, so that existing references to it stay valid.
    fn set_policy(&mut self, settings: Rc<PolicySettings>, phase: PolicyPhase) {
        if let Some(policy) = self.policies.get(&settings.name) {
            *policy.state().borrow_mut() = PolicyState { settings, phase };
        } else {
            let name = settings.name.clone();
            let policy = Rc::new(Policy::new(settings, phase));
            self.policies.insert(name, policy);
        }
    }

    /// Removes a policy. If it has a backend, it stays in the table, hidden from callers, until
    /// that backend is closed.
    fn remove_policy(&mut self, policy: &Rc<Policy>) {
        let Some(backend) = policy.backend() else {
            self.policies.remove(policy.name());
            return;
        };
        if !policy.is_visible() {
            return;
        }

        policy.state().borrow_mut().phase = PolicyPhase::Removed {
            backend: Rc::clone(&backend),
            deadline: None,
        };
        let error = EngineError::UnknownPolicy {
            name: policy.name().to_string(),
            known: self.known_policies(),
        };
        self.retire_backend(&backend, &error);
    }

    /// Stops granting leases on a backend. Its waiters fail with `error`, and its holds without
    /// leases are released.
    fn retire_backend(&mut self, backend: &Rc<PolicyBackend>, error: &EngineError) {
        if backend.shared.is_retiring.replace(true) {
            return;
        }

        self.fail_waiters(Some(backend), error);
        self.drain_slots_without_leases(Some(backend), LossReason::PolicyRemoved);
        self.slots.queue_close_if_empty(backend);
    }

    /// Drains all slots that have no leases. If `only_backend` is set, drains just the slots of
    /// that backend and its predecessors.
    pub(crate) fn drain_slots_without_leases(
        &mut self,
        only_backend: Option<&Rc<PolicyBackend>>,
        reason: LossReason,
    ) {
        for id in self.slots.ids() {
            let should_drain = self.slots.get(id).is_some_and(|entry| {
                entry.usage.leases() == 0
                    && only_backend.is_none_or(|backend| entry.backend.is_related_to(backend))
            });
            if should_drain {
                self.slots.push(id, SlotEvent::Drain(reason));
            }
        }
    }

    /// Applies new settings to a backend that stays open, and to its predecessors.
    fn update_settings(&mut self, backend: &Rc<PolicyBackend>, settings: &Rc<PolicySettings>) {
        let old = backend.shared.settings.replace(Rc::clone(settings));
        // Count a change as a use, so that a backend that was disconnected while idle reconnects
        // and gets a health check immediately. Unchanged settings must not cause a reconnect,
        // because all policies are applied again every second while one of them is being retried.
        if old != *settings {
            backend.client.usage.record();
        }

        for backend in backend.with_predecessors() {
            if (old.ttl, old.max_ttl) != (settings.ttl, settings.max_ttl) {
                backend.client.set_ttls(settings.ttl, settings.max_ttl);
            }
            if old.slot_config != settings.slot_config {
                self.slots.reconfigure(&backend);
            }
        }
    }

    /// Revokes the leases that a withdrawn policy still has at its deadline.
    pub(crate) fn handle_withdrawal_timeout(&mut self, now: Instant, name: &PolicyName) {
        let Some(policy) = self.policies.get(name).map(Rc::clone) else {
            return;
        };
        let Some((old, deadline)) = policy.backend().zip(policy.withdrawal_deadline()) else {
            return;
        };

        // A timer that fires before the deadline is left over from a withdrawal that was undone.
        if now >= deadline {
            for backend in old.with_predecessors() {
                self.slots
                    .push_all(&backend, || SlotEvent::Drain(LossReason::PolicyRemoved));
            }
        }
    }

    /// Closes the retiring backends that have no slots left, and drops their policies. Returns
    /// whether any backend was queued for closing.
    pub(crate) fn close_emptied_backends(&mut self) -> bool {
        let emptied = self.slots.take_emptied();
        let has_emptied = !emptied.is_empty();

        for name in emptied {
            let Some(policy) = self.policies.get(&name).map(Rc::clone) else {
                continue;
            };
            let Some(backend) = policy.backend() else {
                continue;
            };

            // A move waits for the leases of all predecessors too (invariant: One backend for each
            // key).
            backend.close_empty_predecessors();
            let is_empty = backend.slots.is_empty() && backend.predecessor_count() == 0;
            if !backend.shared.is_retiring.get() || !is_empty {
                continue;
            }

            backend.close();
            self.policies.remove(&name);
        }

        has_emptied
    }

    /// Creates the state for an opened backend, and queues it for the driver to start its
    /// supervisor.
    fn start_backend(
        &mut self,
        opened: OpenedBackend,
        metrics: &Metrics,
        settings: &Rc<PolicySettings>,
    ) -> Rc<PolicyBackend> {
        let metrics = metrics.for_policy(settings.name.as_str(), opened.backend.profile().name);
        let mailbox = Mailbox::new(Arc::clone(&self.wakeups));
        let shared = Rc::new(SharedBackendState::new(metrics, Rc::clone(settings)));
        let backend = Rc::new(PolicyBackend::new(
            opened,
            &settings.backend,
            mailbox,
            shared,
        ));

        self.new_backends.push(Rc::clone(&backend));
        self.wakeups.driver.wake();
        backend
    }

    /// Returns the sorted names of the policies that callers can use, up to
    /// [`crate::engine::MAX_LISTED`].
    pub(crate) fn known_policies(&self) -> Vec<PolicyName> {
        self.policies
            .values()
            .filter(|policy| policy.is_visible())
            .take(crate::engine::MAX_LISTED)
            .map(|policy| policy.name().clone())
            .collect()
    }
}
