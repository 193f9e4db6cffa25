//! Adds, updates and removes policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use pawl_lock::{Instant, LossReason, PolicyName, slot::SlotEvent};

use crate::{
    engine::{
        Engine, EngineError,
        settings::{BackendConfig, OpenError, Opener, PolicySettings},
        state::{
            EngineState,
            mailbox::Mailbox,
            policy::{Phase, Policy, PolicyState},
            policy_backend::{Opened, PolicyBackend},
            timers::Due,
        },
    },
    metrics::Metrics,
};

/// How long leases on the old backend may stay active after a policy switches backends. This is
/// long enough for work in progress to finish, and short enough that whoever changed the policy
/// sees the change take effect.
pub const SWITCH_TIMEOUT: Duration = Duration::from_mins(1);

/// The result of applying a policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Applied {
    /// The new settings are in effect.
    Serving,
    /// The backend has changed. The engine waits up to [`SWITCH_TIMEOUT`] for the leases on the old
    /// one to end.
    Switching,
    /// The backend cannot be opened and there is no previous one, so every operation on the policy
    /// fails with this error.
    Refused(OpenError),
    /// The new backend cannot be opened, so the previous version of the policy stays in effect.
    Kept(OpenError),
}

impl Engine {
    /// Replaces the set of served policies, and returns the result for each one. New policies are
    /// opened, changes apply to all later grants, and policies that are missing from the list are
    /// drained.
    pub fn apply(&self, all: Vec<PolicySettings>) -> BTreeMap<PolicyName, Applied> {
        let now = self.clock().now();
        let names: BTreeSet<PolicyName> =
            all.iter().map(|settings| settings.name.clone()).collect();
        let mut state = self.state();

        let gone: Vec<Rc<Policy>> = state
            .policies
            .values()
            .filter(|policy| !names.contains(policy.name()))
            .cloned()
            .collect();
        for policy in gone {
            state.remove_policy(&policy);
            self.inner.metrics.forget_generation(policy.name().as_str());
        }

        let mut applied = BTreeMap::new();
        for settings in all {
            let name = settings.name.clone();
            let generation = settings.origin.generation.unwrap_or(0);
            let outcome = state.apply(now, &*self.inner.opener, &self.inner.metrics, settings);
            if matches!(outcome, Applied::Serving | Applied::Switching) {
                self.inner.metrics.set_generation(name.as_str(), generation);
            }
            applied.insert(name, outcome);
        }

        state.settle(now);
        state.close_emptied(&self.inner.metrics);
        self.mark_stale();
        self.report(&state);

        applied
    }

    /// Returns whether the engine has a policy with this name. A removed policy still counts while
    /// it has a lease, a hold or a call in flight.
    pub fn knows(&self, name: &PolicyName) -> bool {
        self.state().policies.contains_key(name)
    }
}

impl EngineState {
    fn apply(
        &mut self,
        now: Instant,
        opener: &dyn Opener,
        metrics: &Metrics,
        settings: PolicySettings,
    ) -> Applied {
        let settings = Rc::new(settings);
        let policy = self.policies.get(&settings.name).map(Rc::clone);

        match policy.as_ref().and_then(|policy| policy.service()) {
            None => {
                let (phase, applied) = match open(opener, &settings.backend) {
                    Ok(opened) => {
                        let backend = self.open_service(opened, metrics, &settings);
                        (Phase::Serving(backend), Applied::Serving)
                    }
                    Err(error) => (Phase::Refused(error.clone()), Applied::Refused(error)),
                };
                self.set_policy(settings, phase);
                applied
            }
            Some(backend) if backend.backend.config.serves(&settings.backend) => {
                self.new_terms(&backend, &settings);
                backend.is_retiring.set(false);
                self.set_policy(settings, Phase::Serving(backend));
                Applied::Serving
            }
            Some(backend) => self.switch(now, opener, &backend, settings),
        }
    }

    /// Inserts a policy or updates it in place, so that existing references to it stay valid.
    fn set_policy(&mut self, settings: Rc<PolicySettings>, phase: Phase) {
        if let Some(policy) = self.policies.get(&settings.name) {
            *policy.state().borrow_mut() = PolicyState { settings, phase };
        } else {
            let name = settings.name.clone();
            let policy = Rc::new(Policy::new(settings, phase));
            self.policies.insert(name, policy);
        }
    }

    /// Starts switching a policy to a new backend, and retires the old one.
    fn switch(
        &mut self,
        now: Instant,
        opener: &dyn Opener,
        old: &Rc<PolicyBackend>,
        settings: Rc<PolicySettings>,
    ) -> Applied {
        let next = match open(opener, &settings.backend) {
            Ok(next) => next,
            Err(error) => return Applied::Kept(error),
        };

        // If a switch is already in progress, keep its deadline.
        let name = settings.name.clone();
        let earlier = self
            .policies
            .get(&name)
            .and_then(|policy| policy.switches_at());
        let until = earlier.unwrap_or_else(|| now.saturating_add(SWITCH_TIMEOUT));

        let phase = Phase::Switching {
            old: Rc::clone(old),
            next: Box::new(next),
            until,
        };
        self.set_policy(settings, phase);
        if earlier.is_none() {
            self.timers.set(until, Due::Switch(name));
        }

        let error = self.draining(old);
        self.retire(old, &error);
        Applied::Switching
    }

    fn remove_policy(&mut self, policy: &Rc<Policy>) {
        let Some(service) = policy.service() else {
            self.policies.remove(policy.name());
            return;
        };

        policy.state().borrow_mut().phase = Phase::Removed(Rc::clone(&service));
        let error = EngineError::UnknownPolicy {
            name: policy.name().to_string(),
            known: self.known_policies(),
        };
        self.retire(&service, &error);
    }

    /// Stops granting leases on a backend. Its waiters fail with `error`, and its holds without
    /// leases are released.
    fn retire(&mut self, service: &Rc<PolicyBackend>, answer: &EngineError) {
        if service.is_retiring.replace(true) {
            return;
        }

        self.fail_all(Some(service), answer);
        self.drain_unused(Some(service), LossReason::PolicyRemoved);
        self.slots.note_emptied(service);
    }

    /// Drains all slots that have no leases. If `only` is set, drains just the slots of that
    /// backend.
    pub(crate) fn drain_unused(&mut self, of: Option<&Rc<PolicyBackend>>, reason: LossReason) {
        for id in self.slots.ids() {
            let is_unused = self.slots.get(id).is_some_and(|entry| {
                entry.tally.leases() == 0 && of.is_none_or(|of| Rc::ptr_eq(of, &entry.service))
            });
            if is_unused {
                self.slots.push(id, SlotEvent::Drain(reason));
            }
        }
    }

    /// Applies new settings to a backend that stays open.
    fn new_terms(&mut self, backend: &PolicyBackend, settings: &Rc<PolicySettings>) {
        let old = backend.settings.replace(Rc::clone(settings));
        // Count the change as a use, so that even an idle sidecar checks the changed policy
        // immediately.
        backend.note_use();

        if (old.ttl, old.max_ttl) != (settings.ttl, settings.max_ttl) {
            backend
                .backend
                .backend
                .set_ttls(settings.ttl, settings.max_ttl);
        }
        if old.terms != settings.terms {
            self.renew_terms(backend);
        }
    }

    /// Sends the current slot configuration to all slots of a backend.
    pub(crate) fn renew_terms(&mut self, service: &PolicyBackend) {
        let terms = service.terms();
        self.slots
            .push_all(service, || SlotEvent::Reconfigure(Arc::clone(&terms)));
    }

    /// Revokes the leases that remain on the old backend of a policy after [`SWITCH_TIMEOUT`].
    pub(crate) fn end_switch(&mut self, now: Instant, name: &PolicyName) {
        let Some(policy) = self.policies.get(name).map(Rc::clone) else {
            return;
        };
        let Phase::Switching { old, until, .. } = &policy.state().borrow().phase else {
            return;
        };

        // A timer that fires before the deadline is left over from a switch that was reverted.
        if now >= *until {
            self.slots
                .push_all(old, || SlotEvent::Drain(LossReason::PolicyRemoved));
        }
    }

    /// Closes the retiring backends that have no slots left. A policy that is switching then starts
    /// its next backend, and a removed policy is dropped. Returns whether any backend was queued
    /// for closing.
    pub(crate) fn close_emptied(&mut self, metrics: &Metrics) -> bool {
        let emptied = self.slots.take_emptied();
        let has_emptied = !emptied.is_empty();

        for name in emptied {
            let Some(policy) = self.policies.get(&name).map(Rc::clone) else {
                continue;
            };
            let Some(service) = policy.service() else {
                continue;
            };
            if !service.is_retiring.get() || !service.slots.borrow().is_empty() {
                continue;
            }

            service.close();
            let next = match &policy.state().borrow().phase {
                Phase::Switching { next, until, .. } => Some((Opened::clone(next), *until)),
                Phase::Serving(_) | Phase::Refused(_) | Phase::Removed(_) => None,
            };
            let Some((next, until)) = next else {
                self.policies.remove(&name);
                continue;
            };

            self.timers.cancel(until, Due::Switch(name));
            let settings = policy.settings();
            let service = self.open_service(next, metrics, &settings);
            policy.state().borrow_mut().phase = Phase::Serving(service);
        }

        has_emptied
    }

    /// Creates the state for an opened backend, and queues it for the driver to start its
    /// supervisor.
    fn open_service(
        &mut self,
        opened: Opened,
        metrics: &Metrics,
        settings: &Rc<PolicySettings>,
    ) -> Rc<PolicyBackend> {
        let metrics = metrics.policy(settings.name.as_str(), opened.profile.name);
        let mailbox = Mailbox::new(Arc::clone(&self.bell));
        let service = Rc::new(PolicyBackend::new(
            opened,
            mailbox,
            metrics,
            Rc::clone(settings),
        ));

        self.opened.push(Rc::clone(&service));
        self.bell.engine.wake();
        service
    }

    /// Returns the sorted names of the policies that callers can use, up to
    /// [`crate::engine::MAX_LISTED`].
    pub(crate) fn known_policies(&self) -> Vec<PolicyName> {
        self.policies
            .values()
            .filter(|policy| policy.is_known())
            .take(crate::engine::MAX_LISTED)
            .map(|policy| policy.name().clone())
            .collect()
    }
}

fn open(opener: &dyn Opener, config: &BackendConfig) -> Result<Opened, OpenError> {
    let backend = opener.open(config)?;
    let profile = backend.profile();
    Ok(Opened {
        backend,
        profile,
        config: config.clone(),
    })
}
