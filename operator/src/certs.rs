//! The webhook's certificate: issued by the operator itself, or read from a directory.
//!
//! # Certificates that the operator issues
//! Each replica creates a CA and a serving certificate in memory, and adds its CA to the `caBundle` of the
//! MutatingWebhookConfiguration. API servers trust every CA in that bundle. No private key leaves the process, so
//! read access to Secrets is not enough to impersonate the webhook, and the operator needs no access to Secrets.
//!
//! | step of a rotation | API servers trust | this replica serves |
//! |---|---|---|
//! | new CA created and published | old and new | old |
//! | new CA seen in the configuration, then [`Timing::settle`] passed | old and new | old |
//! | switched to the new certificate | old and new | new |
//! | [`Timing::settle`] passed again, old CA removed | new | new |
//!
//! # Invariants
//! - A certificate is served only after API servers have had time to trust its CA. The replica is not ready before it
//!   serves its first certificate.
//! - CA certificates that others put into the bundle stay. The CA of a replica is removed when it has expired or its
//!   pod no longer exists.
//! - When a file or the API server cannot be read, the last good certificate is served on.
//! - The configuration is written only when its content has to change.

use std::{path::PathBuf, sync::Arc, time::Duration};

use kube::Client;
use pawl_kit::{
    admin::{Concern, Latch, Readiness},
    clock::{Clock, WallTime},
    metrics::register,
};
use prometheus::{IntGauge, Registry};
use rustls::server::ResolvesServerCert;

mod authority;
mod bundle;
#[cfg(test)]
mod fixtures;
mod folder;
mod publish;
mod self_signed;
mod serving;

use serving::Serving;

/// Prefix of the common name of a replica's CA; the name of its pod follows.
pub const AUTHORITY: &str = "pawl-operator/";

/// A certificate that expires within this time is reported as a concern. The chart's alert uses the same limit.
const EXPIRY_WARNING: Duration = Duration::from_hours(1);

/// Source of the certificate.
#[derive(Clone)]
pub enum Source {
    /// The operator issues it.
    SelfSigned(SelfSignedConfig),
    /// `tls.crt` and `tls.key` in a directory, re-read when they change. The `caBundle` is left to whoever fills the
    /// directory.
    Folder(PathBuf),
}

/// Settings for certificates that the operator issues.
#[derive(Clone)]
pub struct SelfSignedConfig {
    /// Client of the API server, to publish the CA.
    pub client: Client,
    /// Name of the MutatingWebhookConfiguration.
    pub configuration: String,
    /// Name of the Service that API servers call.
    pub service: String,
    /// The operator's namespace.
    pub namespace: String,
    /// The name of this replica's pod.
    pub pod: String,
    /// Lifetimes and pauses.
    pub timing: Timing,
}

/// Lifetimes and pauses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Lifetime of CAs and certificates; they are renewed after two thirds of it.
    pub lifetime: Duration,
    /// Pause between publishing the first CA and serving its certificate, because API servers learn of the new bundle
    /// by a watch.
    pub start: Duration,
    /// The same pause in a rotation. It is longer, because the old certificate still works.
    pub settle: Duration,
    /// How often the bundle is checked when no change was seen.
    pub check: Duration,
}

impl Default for Timing {
    /// A lifetime of 24 hours, pauses of 5 s and one minute, and a check every 10 minutes.
    fn default() -> Self {
        Self {
            lifetime: Duration::from_hours(24),
            start: Duration::from_secs(5),
            settle: Duration::from_mins(1),
            check: Duration::from_mins(10),
        }
    }
}

/// Keeps the webhook's certificate valid.
pub struct Certs {
    source: Source,
    clock: Clock,
    serving: Arc<Serving>,
    readiness: Readiness,
    latch: Latch,
}

impl Certs {
    /// Serves no certificate before [`Certs::run`], and keeps the operator unready until it serves one that API
    /// servers trust.
    ///
    /// # Errors
    /// When the metric is registered already: a bug.
    pub fn new(
        source: Source,
        clock: Clock,
        readiness: &Readiness,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let expiry = IntGauge::new(
            "pawl_operator_certificate_expiry_timestamp_seconds",
            "Expiry of the certificate that the webhook serves, in seconds since 1970; 0 before there is one.",
        )?;
        Ok(Self {
            source,
            clock,
            serving: Arc::new(Serving::new(register(registry, expiry)?)),
            latch: readiness.latch("certificate"),
            readiness: readiness.clone(),
        })
    }

    /// The resolver that the TLS server asks for the certificate in each handshake.
    pub fn resolver(&self) -> Arc<dyn ResolvesServerCert> {
        self.serving.clone()
    }

    /// Renews or reloads the certificate for ever. Cancel safe: the current certificate stays in use.
    pub async fn run(self) {
        let concern = self.readiness.concern("certificate");
        match self.source {
            Source::SelfSigned(config) => {
                let end = self.readiness.concern("certificate/end");
                self_signed::run(
                    config,
                    self.clock,
                    &self.serving,
                    self.latch,
                    [&concern, &end],
                )
                .await;
            }
            Source::Folder(folder) => {
                folder::run(&folder, &self.clock, &self.serving, self.latch, &concern).await;
            }
        }
    }
}

/// Reports a concern while the certificate that is served expires soon, or has expired.
fn report_expiry(not_after: i64, now: WallTime, concern: &Concern) {
    let left = not_after.saturating_sub(now.unix_seconds());
    if left > i64::try_from(EXPIRY_WARNING.as_secs()).unwrap_or(i64::MAX) {
        concern.clear();
    } else {
        concern.raise(format!("the webhook's certificate expires in {left} s"));
        tracing::error!(left_s = left, "the webhook's certificate expires soon");
    }
}

#[cfg(test)]
mod tests;
