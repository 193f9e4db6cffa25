//! Provides the current certificate to TLS handshakes.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use prometheus::IntGauge;
use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

/// Holds the certificate that is currently served. Handshakes fail until there is one.
#[derive(Debug)]
pub(super) struct CertificateResolver {
    current: ArcSwapOption<CertifiedKey>,
    expiry: IntGauge,
}

/// A serving certificate together with its private key.
#[derive(Clone, Debug)]
pub(super) struct ServingCertificate {
    pub(super) key: Arc<CertifiedKey>,
    /// The expiry, as a Unix timestamp in seconds.
    pub(super) not_after: i64,
}

impl CertificateResolver {
    pub(super) fn new(expiry: IntGauge) -> Self {
        Self {
            current: ArcSwapOption::empty(),
            expiry,
        }
    }

    /// Returns the expiry of the current certificate as a Unix timestamp in seconds, or `None` if
    /// there is no certificate yet.
    pub(super) fn not_after(&self) -> Option<i64> {
        let has_certificate = self.current.load().is_some();
        has_certificate.then(|| self.expiry.get())
    }

    /// Returns the current certificate and its key.
    pub(super) fn current_key(&self) -> Option<Arc<CertifiedKey>> {
        self.current.load_full()
    }

    /// Serves this certificate starting with the next handshake.
    pub(super) fn switch_to(&self, certificate: &ServingCertificate) {
        self.current.store(Some(Arc::clone(&certificate.key)));
        self.expiry.set(certificate.not_after);
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current_key()
    }
}
