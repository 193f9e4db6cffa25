//! A policy that is defined by flags instead of a file. It never changes while the sidecar runs.

use std::{fmt, path::PathBuf};

use pawl_backends::Access;
use pawl_crds::LockPolicy;
use pawl_kit::secrets::SecretFile;

use super::{
    OptionalLogin,
    settings::{SettingsError, settings},
};
use crate::engine::{PolicyOrigin, PolicySettings};

/// A valid policy, and the login from its backend's URL. The login exists only in memory
/// (invariant: Confined secrets).
#[derive(Clone, Debug)]
pub struct InlinePolicy {
    policy: Box<LockPolicy>,
    settings: Box<PolicySettings>,
    login: OptionalLogin,
    has_password_in_url: bool,
    tls_files: Vec<(SecretFile, PathBuf)>,
}

impl InlinePolicy {
    /// Wraps a policy that has passed validation.
    ///
    /// # Errors
    /// Fails if the policy cannot be converted to the engine's settings.
    pub fn try_new(policy: LockPolicy, login: OptionalLogin) -> Result<Self, SettingsError> {
        Ok(Self {
            settings: Box::new(settings(&policy, PolicyOrigin::default())?),
            policy: Box::new(policy),
            has_password_in_url: login.password.is_some(),
            login,
            tls_files: Vec::new(),
        })
    }

    /// Sets the paths of the TLS files that the URL has named.
    #[must_use]
    pub fn with_tls_files(self, tls_files: Vec<(SecretFile, PathBuf)>) -> Self {
        Self { tls_files, ..self }
    }

    /// Sets whether the URL itself contained a password, as opposed to a variable of libpq.
    #[must_use]
    pub fn with_password_in_url(self, has_password_in_url: bool) -> Self {
        Self {
            has_password_in_url,
            ..self
        }
    }

    /// Limits what the policy's backend may change at its server.
    #[must_use]
    pub fn with_access(mut self, access: Access) -> Self {
        self.settings.backend.access = access;
        self
    }

    /// Returns whether the URL itself contained a password.
    pub const fn has_password_in_url(&self) -> bool {
        self.has_password_in_url
    }

    /// Returns the paths of the TLS files that the URL has named.
    pub fn tls_files(&self) -> &[(SecretFile, PathBuf)] {
        &self.tls_files
    }

    /// Returns the policy, converted for the engine.
    pub fn settings(&self) -> &PolicySettings {
        &self.settings
    }

    /// Returns the settings of the same policy under another name, or `None` if that is invalid.
    pub fn settings_with_name(&self, name: &str) -> Option<PolicySettings> {
        let mut policy = self.policy.clone();
        policy.metadata.name = Some(name.to_owned());
        settings(&policy, PolicyOrigin::default()).ok()
    }

    /// Returns the user name and the password that the URL contained.
    pub const fn login(&self) -> &OptionalLogin {
        &self.login
    }

    /// Returns whether the locks are stored in the sidecar's own memory.
    pub fn is_in_memory(&self) -> bool {
        self.policy.spec.backend.memory.is_some()
    }
}

/// Describes where the locks are stored. Sidecars exclude each other only if they agree on this.
impl fmt::Display for InlinePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.settings.location)
    }
}
