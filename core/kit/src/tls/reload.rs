//! Reloads the TLS configuration when its files change.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::{ClientTls, TlsError, TlsMaterial, fingerprint};
use crate::secrets::SecretDir;

/// The TLS configuration of one policy, rebuilt when its files change.
///
/// If the files are unusable (a half-written pair, a certificate without its key), the reload fails
/// and the last good configuration stays in use.
#[derive(Debug)]
pub struct ReloadingTls {
    tls: ClientTls,
    secrets: SecretDir,
    policy: String,
    last_good: ArcSwapOption<TlsMaterial>,
}

impl ReloadingTls {
    /// Creates the reloader. No file is read until the configuration is first needed.
    pub fn new(tls: ClientTls, secrets: SecretDir, policy: impl Into<String>) -> Self {
        Self {
            tls,
            secrets,
            policy: policy.into(),
            last_good: ArcSwapOption::empty(),
        }
    }

    /// Returns the last good configuration. If there is none yet, tries to build one, so that a
    /// policy recovers from bad files without waiting for a reload.
    ///
    /// # Errors
    /// Fails if there has never been a good configuration and the files are still unusable.
    pub fn current(&self) -> Result<Arc<TlsMaterial>, TlsError> {
        if let Some(last_good) = self.last_good.load_full() {
            return Ok(last_good);
        }

        let secrets = self.secrets.load(&self.policy)?;
        let material = Arc::new(TlsMaterial::build(&self.tls, &secrets)?);
        self.last_good.store(Some(Arc::clone(&material)));
        Ok(material)
    }

    /// Rereads the files, and returns whether the configuration changed. Call it when the directory
    /// changes. It blocks on the file system while it reads a few small files.
    ///
    /// # Errors
    /// Fails if the files are unusable. [`ReloadingTls::current`] then keeps returning the old
    /// configuration.
    pub fn refresh(&self) -> Result<bool, TlsError> {
        let current = self.last_good.load_full();
        let secrets = self.secrets.load(&self.policy)?;
        if current.is_some_and(|current| current.fingerprint() == fingerprint(&self.tls, &secrets))
        {
            return Ok(false);
        }

        self.last_good
            .store(Some(Arc::new(TlsMaterial::build(&self.tls, &secrets)?)));
        Ok(true)
    }
}
