//! Access to a policy's secret files.
//!
//! Backends read the files each time they connect, so they pick up rotated secrets. While they
//! cannot connect, they also watch the files for changes.

use std::sync::Arc;

use pawl_crds::{SecretRef, TlsSpec, conditions::reasons};
use pawl_kit::{
    secrets::{Fingerprint, Secret, SecretDir, SecretError, SecretFile},
    tls::{ClientTls, ReloadingTls, TlsError, TrustedAuthorities},
};
use pawl_lock::PolicyName;

use crate::engine::OpenError;

/// The location of one policy's secret files.
#[derive(Clone, Debug)]
pub(super) struct PolicySecrets {
    dir: Option<SecretDir>,
    policy: PolicyName,
}

/// A user name and a password, either of which may be missing.
#[derive(Clone, Debug, Default)]
pub(super) struct OptionalLogin {
    pub(super) username: Option<String>,
    pub(super) password: Option<Secret>,
}

/// The files that contain a user name and a password, in that order.
pub(super) type LoginFiles = (SecretFile, SecretFile);

/// The credentials for the server that stores the locks.
pub(super) const LOGIN_FILES: LoginFiles = (SecretFile::Username, SecretFile::Password);
/// The credentials for the Redis Sentinels.
pub(super) const SENTINEL_LOGIN_FILES: LoginFiles =
    (SecretFile::SentinelUsername, SecretFile::SentinelPassword);

impl PolicySecrets {
    pub(super) const fn new(dir: Option<SecretDir>, policy: PolicyName) -> Self {
        Self { dir, policy }
    }

    /// Returns a function that reads the policy's current credentials.
    ///
    /// `user` is the user name from the server's URL, which applies if the Secret has none. If the
    /// policy references no Secret, there is no password.
    pub(super) fn login_source(
        &self,
        files: LoginFiles,
        secret_ref: Option<&SecretRef>,
        user: Option<String>,
    ) -> Result<impl Fn() -> Result<OptionalLogin, SecretError> + Send + Sync + 'static, OpenError>
    {
        let dir = secret_ref.map(|_| self.dir()).transpose()?;
        let policy = self.policy.clone();
        let (username_file, password_file) = files;

        Ok(move || {
            let Some(dir) = &dir else {
                return Ok(OptionalLogin {
                    username: user.clone(),
                    password: None,
                });
            };

            let secrets = dir.load(policy.as_str())?;
            let username = secrets.get(username_file);
            Ok(OptionalLogin {
                username: username
                    .map(|name| name.expose().to_owned())
                    .or_else(|| user.clone()),
                password: Some(secrets.require(password_file)?.clone()),
            })
        })
    }

    /// Returns a function that yields the policy's current TLS client configuration.
    pub(super) fn tls_source(
        &self,
        tls: &TlsSpec,
    ) -> Result<
        impl Fn() -> Result<Arc<rustls::ClientConfig>, TlsError> + Send + Sync + 'static,
        OpenError,
    > {
        let TlsSpec {
            ca_secret_ref,
            client_cert_secret_ref,
            server_name,
        } = tls;

        let needs_files = ca_secret_ref.is_some() || client_cert_secret_ref.is_some();
        let dir = if needs_files {
            self.dir()?
        } else {
            // No file is read in this case, so any path will do.
            self.dir
                .clone()
                .unwrap_or_else(|| SecretDir::new("/nonexistent"))
        };

        let mut client = ClientTls {
            authorities: match ca_secret_ref {
                Some(_) => TrustedAuthorities::File,
                None => TrustedAuthorities::System,
            },
            client_certificate: client_cert_secret_ref.is_some(),
            server_name: None,
        };
        if let Some(name) = server_name {
            client = client.with_server_name(name).map_err(|error| OpenError {
                reason: reasons::INVALID,
                message: format!("tls.serverName: {error}"),
            })?;
        }

        let policy = self.policy.clone();
        let tls = ReloadingTls::new(client, dir, policy.as_str());
        Ok(move || {
            // While a certificate and its key are only partly updated, keep using the last valid
            // pair.
            if let Err(error) = tls.refresh() {
                tracing::warn!(%policy, %error, "failed to load the TLS files; keeping the previous ones, if any");
            }
            Ok(tls.current()?.config())
        })
    }

    /// Returns a function whose result changes whenever any of the files changes.
    pub(super) fn fingerprint_source(
        &self,
    ) -> impl Fn() -> Option<Fingerprint> + Send + Sync + 'static {
        let Self { dir, policy } = self.clone();
        move || Some(dir.as_ref()?.load(policy.as_str()).ok()?.fingerprint())
    }

    fn dir(&self) -> Result<SecretDir, OpenError> {
        self.dir.clone().ok_or_else(|| OpenError {
            reason: reasons::SECRET_MISSING,
            message: format!(
                "the policy {} names Secrets, and the sidecar was started without --secrets DIR",
                self.policy
            ),
        })
    }
}
