//! Reloads the TLS configuration when its files change.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::{ClientTls, TlsError, TlsMaterial, fingerprint};
use crate::secrets::SecretDir;

/// The TLS configuration of one policy, rebuilt when its files change. Files that cannot be used (a half-written pair,
/// a certificate without its key) cause an error, and the last good configuration stays in use.
#[derive(Debug)]
pub struct ReloadingTls {
    tls: ClientTls,
    secrets: SecretDir,
    policy: String,
    good: ArcSwapOption<TlsMaterial>,
}

impl ReloadingTls {
    /// Creates it without reading any file.
    pub fn new(tls: ClientTls, secrets: SecretDir, policy: impl Into<String>) -> Self {
        Self {
            tls,
            secrets,
            policy: policy.into(),
            good: ArcSwapOption::empty(),
        }
    }

    /// The last good configuration. If there is none yet, tries to build it, so that it recovers without a reload.
    ///
    /// # Errors
    /// If there has never been a good configuration: the error of this attempt.
    pub fn current(&self) -> Result<Arc<TlsMaterial>, TlsError> {
        if let Some(good) = self.good.load_full() {
            return Ok(good);
        }
        let secrets = self.secrets.load(&self.policy)?;
        let made = Arc::new(TlsMaterial::build(&self.tls, &secrets)?);
        self.good.store(Some(Arc::clone(&made)));
        Ok(made)
    }

    /// Reads the files again. Returns `true` if the configuration has changed. Call it when the directory changes.
    /// Blocks on the file system for a few small files.
    ///
    /// # Errors
    /// If the files cannot be used. [`ReloadingTls::current`] then still returns the old configuration.
    pub fn refresh(&self) -> Result<bool, TlsError> {
        let used = self.good.load_full();
        let secrets = self.secrets.load(&self.policy)?;
        if used.is_some_and(|used| used.fingerprint() == fingerprint(&self.tls, &secrets)) {
            return Ok(false);
        }
        self.good
            .store(Some(Arc::new(TlsMaterial::build(&self.tls, &secrets)?)));
        Ok(true)
    }
}
