//! Generates an in-memory CA and the serving certificate that it signs.

use std::{sync::Arc, time::Duration};

use pawl_kit::{clock::WallTime, tls};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer},
    sign::CertifiedKey,
};

use super::{AUTHORITY, SelfSignedConfig, serving::Pair};

/// Certificates are backdated by this much, because an API server's clock may be behind.
const SKEW: Duration = Duration::from_hours(1);

/// Why a certificate could not be generated.
#[derive(Debug, thiserror::Error)]
pub(super) enum MakeError {
    /// The random source failed, or a name is invalid.
    #[error("the certificate cannot be created: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The TLS library does not accept the key.
    #[error("the certificate cannot be used: {0}")]
    Key(#[from] rustls::Error),
}

/// A CA and the single certificate that it has signed. The CA's private key is dropped after
/// signing.
#[derive(Clone, Debug)]
pub(super) struct Authority {
    /// The CA's certificate.
    pub(super) certificate: CertificateDer<'static>,
    /// The serving certificate that the CA has signed.
    pub(super) pair: Pair,
}

impl Authority {
    /// Generates a CA and a serving certificate, both of which expire one configured lifetime after
    /// `now`.
    pub(super) fn make(config: &SelfSignedConfig, now: WallTime) -> Result<Self, MakeError> {
        let mut params = CertificateParams::new(Vec::new())?;
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{AUTHORITY}{}", config.pod));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let not_after = between(&mut params, config, now);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;

        let mut params = CertificateParams::new(names(config))?;
        params
            .distinguished_name
            .push(DnType::CommonName, config.service.clone());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        between(&mut params, config, now);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &issuer)?;

        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let chain = vec![certificate.der().clone()];
        let key = CertifiedKey::from_der(chain, key, &tls::provider())?;

        Ok(Self {
            certificate: issuer.der().clone(),
            pair: Pair {
                key: Arc::new(key),
                not_after,
            },
        })
    }
}

/// Returns the DNS names under which an API server may call the Service.
fn names(config: &SelfSignedConfig) -> Vec<String> {
    let SelfSignedConfig {
        service, namespace, ..
    } = config;
    vec![
        format!("{service}.{namespace}.svc"),
        format!("{service}.{namespace}.svc.cluster.local"),
        format!("{service}.{namespace}"),
        service.clone(),
    ]
}

/// Sets the validity period in `params`, and returns the expiry as a Unix timestamp in seconds.
fn between(params: &mut CertificateParams, config: &SelfSignedConfig, now: WallTime) -> i64 {
    let since = now.minus(SKEW).unix_seconds();
    let until = now.plus(config.timing.lifetime).unix_seconds();

    // rcgen takes dates of the `time` crate, which is not a direct dependency. Adding a duration to
    // 1970-01-01 produces such a date without naming its type.
    let date = |seconds: i64| {
        let seconds = Duration::from_secs(u64::try_from(seconds).unwrap_or_default());
        rcgen::date_time_ymd(1970, 1, 1) + seconds
    };
    params.not_before = date(since);
    params.not_after = date(until);
    until
}

#[cfg(test)]
mod tests;
