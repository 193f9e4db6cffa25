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
pub(super) struct Serving {
    current: ArcSwapOption<CertifiedKey>,
    expiry: IntGauge,
}

/// A serving certificate together with its private key.
#[derive(Clone, Debug)]
pub(super) struct Pair {
    pub(super) key: Arc<CertifiedKey>,
    /// The expiry, as a Unix timestamp in seconds.
    pub(super) not_after: i64,
}

impl Serving {
    pub(super) fn new(expiry: IntGauge) -> Self {
        Self {
            current: ArcSwapOption::empty(),
            expiry,
        }
    }

    /// Returns the expiry of the current certificate as a Unix timestamp in seconds, or `None` if
    /// there is no certificate yet.
    pub(super) fn not_after(&self) -> Option<i64> {
        let is_there = self.current.load().is_some();
        is_there.then(|| self.expiry.get())
    }

    /// Returns the current certificate and its key.
    pub(super) fn served(&self) -> Option<Arc<CertifiedKey>> {
        self.current.load_full()
    }

    /// Serves this certificate starting with the next handshake.
    pub(super) fn switch(&self, pair: &Pair) {
        self.current.store(Some(Arc::clone(&pair.key)));
        self.expiry.set(pair.not_after);
    }
}

impl ResolvesServerCert for Serving {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.served()
    }
}
