//! The runtime state of a policy.

use std::{cell::RefCell, rc::Rc};

use pawl_lock::{Instant, PolicyName, backend::SafetyClass};

use super::{EngineError, OpenError, backend::PolicyBackend, settings::PolicySettings};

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
    pub(crate) phase: PolicyPhase,
}

/// The lifecycle phase of a policy. In every phase, the policy has at most one [`PolicyBackend`],
/// together with its predecessors.
#[derive(Debug)]
pub(crate) enum PolicyPhase {
    /// The backend grants leases.
    Serving(Rc<PolicyBackend>),
    /// The backend could not be opened, and there is no previous one to fall back on.
    Refused(OpenError),
    /// The policy's file was removed, but some of its leases are still active.
    Removed {
        backend: Rc<PolicyBackend>,
        /// When those leases are revoked. Only a policy that was withdrawn for a move has one.
        deadline: Option<Instant>,
    },
}

impl PolicyPhase {
    pub(crate) fn backend(&self) -> Option<&Rc<PolicyBackend>> {
        match self {
            Self::Serving(backend) | Self::Removed { backend, .. } => Some(backend),
            Self::Refused(_) => None,
        }
    }
}

impl Policy {
    pub(crate) fn new(settings: Rc<PolicySettings>, phase: PolicyPhase) -> Self {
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
    pub fn backend_name(&self) -> &'static str {
        let state = self.state.borrow();
        match state.phase.backend() {
            Some(backend) => backend.client.profile.name,
            None => match state.settings.backend.spec.selected() {
                Some(chosen) => chosen.kind().as_str(),
                None => "none",
            },
        }
    }

    /// Returns the safety class of the backend, or `None` while the policy is refused.
    pub fn safety_class(&self) -> Option<SafetyClass> {
        let state = self.state.borrow();
        let backend = state.phase.backend()?;
        Some(backend.client.safety_class())
    }

    pub(crate) fn state(&self) -> &RefCell<PolicyState> {
        &self.state
    }

    pub(crate) fn settings(&self) -> Rc<PolicySettings> {
        Rc::clone(&self.state.borrow().settings)
    }

    pub(crate) fn backend(&self) -> Option<Rc<PolicyBackend>> {
        self.state.borrow().phase.backend().map(Rc::clone)
    }

    /// Returns when the remaining leases on the old backend are revoked, or `None` if the policy is
    /// not moving.
    pub(crate) fn withdrawal_deadline(&self) -> Option<Instant> {
        match &self.state.borrow().phase {
            PolicyPhase::Removed { deadline, .. } => *deadline,
            PolicyPhase::Serving(_) | PolicyPhase::Refused(_) => None,
        }
    }

    /// Returns whether callers can look the policy up by name.
    pub(crate) fn is_visible(&self) -> bool {
        !matches!(self.state.borrow().phase, PolicyPhase::Removed { .. })
    }

    /// Returns the backend that grants new leases, or the reason why none does.
    pub(crate) fn serving_backend(&self) -> Result<Rc<PolicyBackend>, EngineError> {
        match &self.state.borrow().phase {
            PolicyPhase::Serving(backend) => Ok(Rc::clone(backend)),
            PolicyPhase::Refused(OpenError { reason, message }) => {
                Err(EngineError::PolicyRefused {
                    policy: self.name.clone(),
                    reason,
                    message: message.clone(),
                })
            }
            PolicyPhase::Removed { deadline: None, .. } => Err(EngineError::UnknownPolicy {
                name: self.name.to_string(),
                known: Vec::new(),
            }),
            PolicyPhase::Removed { .. } => Err(self.draining_error()),
        }
    }

    pub(crate) fn draining_error(&self) -> EngineError {
        EngineError::PolicyDraining {
            policy: self.name.clone(),
        }
    }
}
