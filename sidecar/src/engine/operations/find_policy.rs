//! Policies by the name in a request.

use std::rc::Rc;

use pawl_lock::PolicyName;

use crate::engine::{Engine, EngineError, Policy};

impl Engine {
    /// Finds a policy by its name, or the only one by `-`. A policy whose backend is refused is found too; calls on it then
    /// fail with [`EngineError::PolicyRefused`].
    ///
    /// # Errors
    /// [`EngineError::UnknownPolicy`], [`EngineError::AmbiguousPolicy`], and [`EngineError::PolicyRefused`] for a
    /// policy whose file is refused. The caller may retry then, because a corrected file is served at once.
    pub fn policy(&self, name: &str) -> Result<Rc<Policy>, EngineError> {
        let state = self.state();
        let mut all = state.policies.values().filter(|policy| policy.is_known());
        let found = match name {
            "-" => all.next().filter(|_| all.next().is_none()),
            name => state.policies.get(name).filter(|policy| policy.is_known()),
        };
        if let Some(policy) = found {
            return Ok(Rc::clone(policy));
        }
        let (reporter, known) = (self.inner.reporter.borrow(), state.known_policies());
        Err(if name == "-" {
            let meant = reporter.only_refused().filter(|_| known.is_empty());
            let refusal = meant.and_then(|name| reporter.refusal(name));
            refusal.unwrap_or(EngineError::AmbiguousPolicy { known })
        } else {
            let meant = PolicyName::try_new(name).ok();
            let refusal = meant.and_then(|name| reporter.refusal(&name));
            let name = name.to_owned();
            refusal.unwrap_or(EngineError::UnknownPolicy { name, known })
        })
    }
}
