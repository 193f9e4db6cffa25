//! A policy as the engine serves it.

use std::{cell::RefCell, rc::Rc};

use pawl_lock::{Instant, PolicyName, backend::SafetyClass};

use super::policy_backend::{Opened, PolicyBackend};
use crate::engine::{EngineError, OpenError, settings::PolicySettings};

/// A policy that the engine serves. Its terms change in place when its file does.
#[derive(Debug)]
pub struct Policy {
    name: PolicyName,
    state: RefCell<PolicyState>,
}

#[derive(Debug)]
pub(crate) struct PolicyState {
    /// The newest settings that the engine accepted.
    pub(crate) settings: Rc<PolicySettings>,
    pub(crate) phase: Phase,
}

/// The phase of a policy. At most one [`PolicyBackend`] is open for it in every phase.
#[derive(Debug)]
pub(crate) enum Phase {
    Serving(Rc<PolicyBackend>),
    /// Its backend could never be opened.
    Refused(OpenError),
    /// The next backend is opened after the leases on the old one have ended.
    Switching {
        old: Rc<PolicyBackend>,
        next: Box<Opened>,
        /// When the remaining leases on the old backend are ended.
        until: Instant,
    },
    /// Its file was removed, and it has leases left.
    Removed(Rc<PolicyBackend>),
}

impl Phase {
    pub(crate) fn service(&self) -> Option<&Rc<PolicyBackend>> {
        match self {
            Self::Serving(service) | Self::Removed(service) => Some(service),
            Self::Switching { old, .. } => Some(old),
            Self::Refused(_) => None,
        }
    }
}

impl Policy {
    pub(crate) fn new(settings: Rc<PolicySettings>, phase: Phase) -> Self {
        Self {
            name: settings.name.clone(),
            state: RefCell::new(PolicyState { settings, phase }),
        }
    }

    /// Its name.
    pub fn name(&self) -> &PolicyName {
        &self.name
    }

    /// Whether it asks for the pod's bearer token (`sidecar.auth: Token`).
    pub fn requires_token(&self) -> bool {
        self.state.borrow().settings.requires_token
    }

    /// The backend's name, such as `redis`.
    pub fn backend(&self) -> &'static str {
        let state = self.state.borrow();
        match state.phase.service() {
            Some(service) => service.backend.profile.name,
            None => match state.settings.backend.spec.chosen() {
                Some(chosen) => chosen.kind().as_str(),
                None => "none",
            },
        }
    }

    /// The guarantees of its backend; nothing while the policy is refused.
    pub fn class(&self) -> Option<SafetyClass> {
        let state = self.state.borrow();
        let service = state.phase.service()?;
        Some(service.backend.profile.class)
    }

    pub(crate) fn state(&self) -> &RefCell<PolicyState> {
        &self.state
    }

    pub(crate) fn settings(&self) -> Rc<PolicySettings> {
        Rc::clone(&self.state.borrow().settings)
    }

    pub(crate) fn service(&self) -> Option<Rc<PolicyBackend>> {
        self.state.borrow().phase.service().map(Rc::clone)
    }

    /// When the remaining leases on the old backend are ended, if the backend is changing.
    pub(crate) fn switches_at(&self) -> Option<Instant> {
        match &self.state.borrow().phase {
            Phase::Switching { until, .. } => Some(*until),
            Phase::Serving(_) | Phase::Refused(_) | Phase::Removed(_) => None,
        }
    }

    /// Whether callers can find it by its name.
    pub(crate) fn is_known(&self) -> bool {
        !matches!(self.state.borrow().phase, Phase::Removed(_))
    }

    /// The service that grants new leases.
    pub(crate) fn serving(&self) -> Result<Rc<PolicyBackend>, EngineError> {
        match &self.state.borrow().phase {
            Phase::Serving(service) => Ok(Rc::clone(service)),
            Phase::Refused(OpenError { reason, message }) => Err(EngineError::PolicyRefused {
                policy: self.name.clone(),
                reason,
                message: message.clone(),
            }),
            Phase::Switching { .. } => Err(self.draining()),
            Phase::Removed(_) => Err(EngineError::UnknownPolicy {
                name: self.name.to_string(),
                known: Vec::new(),
            }),
        }
    }

    pub(crate) fn draining(&self) -> EngineError {
        EngineError::PolicyDraining {
            policy: self.name.clone(),
        }
    }
}
