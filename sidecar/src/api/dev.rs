//! `--dev`: creates a policy in memory for every name that a caller uses.

use std::{cell::RefCell, rc::Rc};

use super::error::ApiError;
use crate::{
    engine::{Engine, Policy, PolicySettings},
    policy::InlinePolicy,
};

/// The maximum number of policies (invariant: Bounded resources).
const MAX_POLICIES: usize = 1_000;

/// The policies of a sidecar that runs with `--dev`. They are never removed.
#[derive(Debug)]
pub(super) struct DevPolicies {
    template: InlinePolicy,
    served: RefCell<Vec<PolicySettings>>,
}

impl DevPolicies {
    /// Creates the set. The engine must already serve `template`, and no other policy.
    pub(super) fn new(template: InlinePolicy) -> Self {
        let served = RefCell::new(vec![template.settings().clone()]);
        Self { template, served }
    }

    /// Finds a policy, after creating it if the name is new and valid. The name `-` always selects
    /// the template, however many policies there are.
    pub(super) fn find(&self, engine: &Engine, name: &str) -> Result<Rc<Policy>, ApiError> {
        let name = match name {
            "-" => self.template.settings().name.as_str(),
            name => name,
        };

        let mut served = self.served.borrow_mut();
        let is_known = served.iter().any(|policy| policy.name.as_str() == name);
        if !is_known && let Some(settings) = self.template.settings_with_name(name) {
            if served.len() >= MAX_POLICIES {
                return Err(ApiError::LimitReached("policies", MAX_POLICIES));
            }
            served.push(settings);
            engine.apply_policies(served.clone());
        }

        Ok(engine.find_policy(name)?)
    }
}
