//! Looks up the policy that a request names.

use std::rc::Rc;

use pawl_crds::conditions::reasons;
use pawl_lock::PolicyName;

use crate::engine::{Engine, EngineError, Policy};

impl Engine {
    /// Returns the policies, sorted by name. That includes those that are removed or moving, until
    /// their last lease has ended.
    pub fn policies(&self) -> Vec<Rc<Policy>> {
        self.state().policies.values().cloned().collect()
    }

    /// Like [`Self::find_policy`], for a request about existing leases. It also finds a policy that
    /// is removed or moving, until its last lease has ended.
    ///
    /// # Errors
    /// Returns the errors of [`Self::find_policy`].
    pub fn find_policy_of_leases(&self, name: &str) -> Result<Rc<Policy>, EngineError> {
        self.find_policy(name).or_else(|error| {
            let policies = &self.state().policies;
            let found = match name {
                "-" => policies.values().next().filter(|_| policies.len() == 1),
                name => policies.get(name),
            };
            found.cloned().ok_or(error)
        })
    }

    /// Like [`Self::find_policy`], for an acquire. It counts the refusals of a moving policy.
    ///
    /// # Errors
    /// Returns the errors of [`Self::find_policy`].
    pub fn find_policy_to_acquire(&self, name: &str) -> Result<Rc<Policy>, EngineError> {
        self.find_policy(name).inspect_err(|error| {
            if let EngineError::PolicyRefused {
                policy,
                reason: reasons::HELD_BACK,
                ..
            } = error
            {
                self.inner.metrics.moving_refusals(policy.as_str()).inc();
            }
        })
    }

    /// Finds a policy by name. The name `-` selects the only policy. A policy whose backend could
    /// not be opened is found too, but operations on it fail with [`EngineError::PolicyRefused`].
    ///
    /// # Errors
    /// Returns [`EngineError::UnknownPolicy`] or [`EngineError::AmbiguousPolicy`] if the name
    /// selects no policy. Returns [`EngineError::PolicyRefused`] if the policy's file was refused.
    /// The caller may retry in that case, because a corrected file takes effect immediately.
    pub fn find_policy(&self, name: &str) -> Result<Rc<Policy>, EngineError> {
        let state = self.state();
        let mut visible = state.policies.values().filter(|policy| policy.is_visible());
        let found = match name {
            "-" => visible.next().filter(|_| visible.next().is_none()),
            name => state
                .policies
                .get(name)
                .filter(|policy| policy.is_visible()),
        };
        if let Some(policy) = found {
            return Ok(Rc::clone(policy));
        }

        // If the policy is missing because its file was refused, report that instead.
        let reporter = self.inner.reporter.borrow();
        let known = state.known_policies();
        Err(if name == "-" {
            let intended = reporter.only_refused_policy().filter(|_| known.is_empty());
            let refusal = intended.and_then(|name| reporter.refusal_error(name));
            refusal.unwrap_or(EngineError::AmbiguousPolicy { known })
        } else {
            let intended = PolicyName::try_new(name).ok();
            let refusal = intended.and_then(|name| reporter.refusal_error(&name));
            let name = name.to_owned();
            refusal.unwrap_or(EngineError::UnknownPolicy { name, known })
        })
    }
}
