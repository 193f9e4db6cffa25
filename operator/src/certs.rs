//! Manages the webhook's TLS certificate, which the operator either issues itself or reads from a
//! directory.
//!
//! # Certificates that the operator issues
//! Each replica generates a CA and a serving certificate in memory, and adds its CA to the
//! `caBundle` of the MutatingWebhookConfiguration. API servers trust every CA in that bundle. No
//! private key leaves the process, so read access to Secrets is not enough to impersonate the
//! webhook, and the operator needs no access to Secrets.
//!
//! A rotation has four steps, two of which wait for [`RotationTiming::propagation_delay`]:
//!
//! | step                                            | API servers trust | this replica serves |
//! |-------------------------------------------------|-------------------|---------------------|
//! | generate and publish a new CA                   | old and new       | old                 |
//! | observe the new CA in the bundle, then wait     | old and new       | old                 |
//! | switch to the new certificate                   | old and new       | new                 |
//! | wait again, then remove the old CA              | new               | new                 |
//!
//! # Invariants
//! - A certificate is served only after API servers have had time to trust its CA. The replica is
//!   not ready until it serves its first certificate.
//! - CA certificates that third parties put into the bundle are preserved. A replica's CA is
//!   removed when it has expired or its pod no longer exists.
//! - If a file cannot be read or the API server is unreachable, the last good certificate stays in
//!   use.
//! - The webhook configuration is written only when its content has to change.

use std::{path::PathBuf, sync::Arc, time::Duration};

use kube::Client;
use pawl_kit::{
    admin::{HealthConcern, Readiness, ReadinessLatch},
    clock::{Clock, WallTime},
    metrics::register,
};
use prometheus::{IntGauge, Registry};
use rustls::server::ResolvesServerCert;

mod authority;
mod bundle;
mod directory;
#[cfg(test)]
mod fixtures;
mod publish;
mod resolver;
mod self_signed;

use resolver::CertificateResolver;

/// The prefix of the common name of a replica's CA. The rest is the name of the replica's pod.
pub const CA_NAME_PREFIX: &str = "pawl-operator/";

/// A certificate that expires within this time is reported as a [`HealthConcern`]. The chart's
/// alert uses the same threshold.
const EXPIRY_WARNING_THRESHOLD: Duration = Duration::from_hours(1);

/// Where the webhook's certificate comes from.
#[derive(Clone)]
pub enum CertificateSource {
    /// The operator issues and rotates the certificate itself.
    SelfSigned(SelfSignedConfig),
    /// The files `tls.crt` and `tls.key` in this directory, which are reloaded when they change.
    /// Whoever provides the files also has to maintain the `caBundle`.
    Directory(PathBuf),
}

/// Settings for certificates that the operator issues.
#[derive(Clone)]
pub struct SelfSignedConfig {
    /// The Kubernetes client that publishes the CA.
    pub client: Client,
    /// The name of the MutatingWebhookConfiguration.
    pub configuration: String,
    /// The name of the Service that API servers call.
    pub service: String,
    /// The operator's namespace.
    pub namespace: String,
    /// The name of this replica's pod.
    pub pod: String,
    /// The lifetime of the certificates, and the delays of their rotation.
    pub timing: RotationTiming,
}

/// The lifetime of self-signed certificates, and the delays of their rotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RotationTiming {
    /// The lifetime of CAs and certificates. They are rotated after two thirds of it.
    pub lifetime: Duration,
    /// The delay between publishing the first CA and serving its certificate. API servers learn of
    /// the new bundle through a watch, which takes a moment.
    pub startup_delay: Duration,
    /// The delay between observing a new CA in the bundle and serving its certificate during a
    /// rotation, and again before the old CA is removed. It can be longer than `startup_delay`,
    /// because the old certificate still works in the meantime.
    pub propagation_delay: Duration,
    /// How often the bundle is checked while the watch reports no change.
    pub check_interval: Duration,
}

impl Default for RotationTiming {
    /// Returns a lifetime of 24 hours, a startup delay of 5 seconds, a propagation delay of one
    /// minute, and a check interval of 10 minutes.
    fn default() -> Self {
        Self {
            lifetime: Duration::from_hours(24),
            startup_delay: Duration::from_secs(5),
            propagation_delay: Duration::from_mins(1),
            check_interval: Duration::from_mins(10),
        }
    }
}

/// Keeps the webhook's certificate valid.
pub struct CertificateManager {
    source: CertificateSource,
    clock: Clock,
    resolver: Arc<CertificateResolver>,
    readiness: Readiness,
    latch: ReadinessLatch,
}

impl CertificateManager {
    /// Creates the manager. It provides no certificate until [`CertificateManager::run`] is called,
    /// and keeps the operator unready until it has one that API servers trust.
    ///
    /// # Errors
    /// Fails if the expiry metric is already registered, which is a bug.
    pub fn new(
        source: CertificateSource,
        clock: Clock,
        readiness: &Readiness,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let expiry = IntGauge::new(
            "pawl_operator_certificate_expiry_timestamp_seconds",
            "Expiry time of the webhook's serving certificate, in seconds since the Unix epoch; 0 \
             if there is none yet.",
        )?;

        Ok(Self {
            source,
            clock,
            resolver: Arc::new(CertificateResolver::new(register(registry, expiry)?)),
            latch: readiness.latch("certificate"),
            readiness: readiness.clone(),
        })
    }

    /// Returns the resolver from which the TLS server gets the certificate for each handshake.
    pub fn resolver(&self) -> Arc<dyn ResolvesServerCert> {
        self.resolver.clone()
    }

    /// Rotates or reloads the certificate forever.
    ///
    /// This is cancel safe: the current certificate stays in use.
    pub async fn run(self) {
        let concern = self.readiness.concern("certificate");

        match self.source {
            CertificateSource::SelfSigned(config) => {
                let expiry_concern = self.readiness.concern("certificate/end");
                self_signed::run(
                    config,
                    self.clock,
                    &self.resolver,
                    self.latch,
                    &concern,
                    &expiry_concern,
                )
                .await;
            }
            CertificateSource::Directory(path) => {
                directory::run(&path, &self.clock, &self.resolver, self.latch, &concern).await;
            }
        }
    }
}

/// Raises `concern` if the served certificate expires soon or has expired, and clears it otherwise.
/// `not_after` is the expiry, as a Unix timestamp in seconds.
fn report_expiry(not_after: i64, now: WallTime, concern: &HealthConcern) {
    let remaining = not_after.saturating_sub(now.unix_seconds());
    if remaining > i64::try_from(EXPIRY_WARNING_THRESHOLD.as_secs()).unwrap_or(i64::MAX) {
        concern.clear();
    } else if remaining < 0 {
        concern.raise("the webhook's certificate has expired");
        tracing::error!("the webhook's certificate has expired");
    } else {
        concern.raise(format!(
            "the webhook's certificate expires in {remaining} s"
        ));
        tracing::error!(
            remaining_s = remaining,
            "the webhook's certificate expires soon"
        );
    }
}

#[cfg(test)]
mod tests;
