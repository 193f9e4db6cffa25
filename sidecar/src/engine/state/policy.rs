//! The runtime state of a policy.

use std::{cell::RefCell, rc::Rc};

use pawl_lock::{Instant, PolicyName, backend::SafetyClass};

use super::policy_backend::{Opened, PolicyBackend};
use crate::engine::{EngineError, OpenError, settings::PolicySettings};

/// A policy that the engine serves. When the policy's file changes, this value is updated in place,
/// so references to it stay valid.
#[derive(Debug)]
pub struct Policy {
    name: PolicyName,
    state: RefCell<PolicyState>,
}

/// The part of a [`Policy`] that changes when its file does.
#[derive(Debug)]
pub(crate) struct PolicyState {
    /// The most recent settings that the engine accepted.
    pub(crate) settings: Rc<PolicySettings>,
    pub(crate) phase: Phase,
}

/// The lifecycle phase of a policy. In every phase, the policy has at most one [`PolicyBackend`].
#[derive(Debug)]
pub(crate) enum Phase {
    /// The backend grants leases.
    Serving(Rc<PolicyBackend>),
    /// The backend could not be opened, and there is no previous one to fall back on.
    Refused(OpenError),
    /// The backend has changed. The next one is started once all leases on the old one have ended.
    Switching {
        old: Rc<PolicyBackend>,
        next: Box<Opened>,
        /// When any leases that remain on the old backend are revoked.
        until: Instant,
    },
    /// The policy's file was removed, but some of its leases are still active.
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

    /// Returns the policy's name, which is unique within the sidecar.
    pub fn name(&self) -> &PolicyName {
        &self.name
    }

    /// Returns whether callers must send the pod's bearer token (`sidecar.auth: Token`).
    pub fn requires_token(&self) -> bool {
        self.state.borrow().settings.requires_token
    }

    /// Returns the name of the backend, such as `redis`.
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

    /// Returns the safety class of the backend, or `None` while the policy is refused.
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

    /// Returns when the remaining leases on the old backend are revoked, or `None` if the policy is
    /// not switching backends.
    pub(crate) fn switches_at(&self) -> Option<Instant> {
        match &self.state.borrow().phase {
            Phase::Switching { until, .. } => Some(*until),
            Phase::Serving(_) | Phase::Refused(_) | Phase::Removed(_) => None,
        }
    }

    /// Returns whether callers can look the policy up by name.
    pub(crate) fn is_known(&self) -> bool {
        !matches!(self.state.borrow().phase, Phase::Removed(_))
    }

    /// Returns the backend that grants new leases, or the reason why none does.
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
