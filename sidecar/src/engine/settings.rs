//! A policy as the engine needs it, without YAML, Kubernetes or a driver.

use std::{fmt, sync::Arc, time::Duration};

use pawl_backends::Scope;
use pawl_crds::KeyPattern;
use pawl_lock::{Backend, Key, Namespace, PolicyName, Ttl, lease::RenewMode, slot::SlotConfig};

use super::EngineError;

/// The settings of one policy.
#[derive(Clone, PartialEq, Debug)]
pub struct PolicySettings {
    /// Its name, unique in the sidecar.
    pub name: PolicyName,
    /// Its namespace.
    pub namespace: Namespace,
    /// The terms of its slots.
    pub terms: Arc<SlotConfig>,
    /// The policy's purpose. A sidecar that ends releases leases only if it is `Efficiency`.
    pub purpose: pawl_crds::Purpose,
    /// A lease's ttl when the caller sets none.
    pub ttl: Ttl,
    /// The longest ttl that a caller may name.
    pub max_ttl: Ttl,
    /// The side that renews a lease when the caller does not set it.
    pub renew: RenewMode,
    /// The cap on a lease's whole life; [`Duration::MAX`] for none.
    pub max_hold: Duration,
    /// The `minHold` of an exclusive lease when the caller sets none.
    pub min_hold: Duration,
    /// How long an acquire queues when the caller does not set it.
    pub wait: Duration,
    /// The longest time that a caller may ask to queue.
    pub max_wait: Duration,
    /// The patterns of the keys that may be locked.
    pub allow: Vec<KeyPattern>,
    /// Keys that may be held or waited for at a time.
    pub max_held: u32,
    /// Callers that may wait at a time.
    pub max_waiters: u32,
    /// Marks that this sidecar has written and that may count at a time.
    pub max_marks: u32,
    /// Whether callers must send the pod's bearer token.
    pub requires_token: bool,
    /// The backend that keeps the locks. A change of it is a change of backend.
    pub backend: BackendConfig,
    /// The origin of the settings, for `/status`.
    pub origin: Origin,
}

/// A backend's configuration.
#[derive(Clone, PartialEq, Debug)]
pub struct BackendConfig {
    /// The name of the policy, which is also the name of its directory of secrets.
    pub policy: PolicyName,
    /// The namespace of the policy.
    pub namespace: Namespace,
    /// Its spec in the policy.
    pub spec: pawl_crds::Backend,
    /// The scope that keeps its keys apart from those of other policies.
    pub scope: Scope,
    /// The policy's `lease.ttl`, for backends whose own time limits follow from it.
    pub ttl: Ttl,
    /// The policy's `lease.maxTtl`. A server that lost its data may take part again after this time.
    pub max_ttl: Ttl,
}

impl BackendConfig {
    /// Whether a backend that was opened with `self` can serve `other`. Times do not matter, because a backend takes
    /// new ones while leases run ([`Backend::set_ttls`]).
    pub(super) fn serves(&self, other: &Self) -> bool {
        let Self {
            policy,
            namespace,
            spec,
            scope,
            ttl: _,
            max_ttl: _,
        } = self;
        *policy == other.policy
            && *namespace == other.namespace
            && *spec == other.spec
            && *scope == other.scope
    }
}

/// The origin of a policy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// The file's name.
    pub file: String,
    /// `metadata.generation`, if the document has it.
    pub generation: Option<i64>,
    /// `metadata.resourceVersion`, if the document has it.
    pub resource_version: Option<String>,
    /// The SHA-256 of the file, in hexadecimal digits.
    pub hash: String,
}

impl PolicySettings {
    /// Checks that the policy allows a key.
    pub(super) fn admit(&self, key: &Key) -> Result<(), EngineError> {
        if self.allow.iter().any(|allow| allow.matches(key.as_str())) {
            return Ok(());
        }
        Err(EngineError::KeyNotAllowed {
            policy: self.name.clone(),
            key: key.clone(),
            allowed: self.allow.iter().map(ToString::to_string).collect(),
        })
    }
}

/// Opens backends. It is the engine's only way to them, so that tests can bring their own.
pub trait Opener: fmt::Debug {
    /// Opens a backend without waiting for its server: calls fail while the server is down, but not this.
    ///
    /// # Errors
    /// [`OpenError`] where only a change of the policy or of this program helps.
    fn open(&self, config: &BackendConfig) -> Result<Arc<dyn Backend>, OpenError>;
}

/// Why a backend cannot be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason}: {message}")]
pub struct OpenError {
    /// A condition's reason in `CamelCase`.
    pub reason: &'static str,
    /// The problem and its remedy, in a sentence without secrets.
    pub message: String,
}
