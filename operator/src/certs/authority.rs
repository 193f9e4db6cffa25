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

use super::{CA_NAME_PREFIX, SelfSignedConfig, resolver::ServingCertificate};

/// Certificates are backdated by this much, because an API server's clock may be behind.
const MAX_CLOCK_SKEW: Duration = Duration::from_hours(1);

/// Why a certificate could not be generated.
#[derive(Debug, thiserror::Error)]
pub(super) enum GenerateError {
    /// The random source failed, or a name is invalid.
    #[error("failed to create the certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The TLS library does not accept the key.
    #[error("failed to load the certificate: {0}")]
    Key(#[from] rustls::Error),
}

/// A CA and the single certificate that it has signed. The CA's private key is dropped after
/// signing.
#[derive(Clone, Debug)]
pub(super) struct CertificateAuthority {
    /// The CA's certificate.
    pub(super) certificate: CertificateDer<'static>,
    /// The serving certificate that the CA has signed.
    pub(super) leaf: ServingCertificate,
}

impl CertificateAuthority {
    /// Generates a CA and a serving certificate, both of which expire one configured lifetime after
    /// `now`.
    pub(super) fn generate(
        config: &SelfSignedConfig,
        now: WallTime,
    ) -> Result<Self, GenerateError> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name.push(
            DnType::CommonName,
            format!("{CA_NAME_PREFIX}{}", config.pod),
        );
        // The CA may sign serving certificates, but no intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let not_after = set_validity(&mut params, config, now);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;

        let mut params = CertificateParams::new(dns_names(config))?;
        params
            .distinguished_name
            .push(DnType::CommonName, config.service.clone());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        set_validity(&mut params, config, now);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &issuer)?;

        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let chain = vec![certificate.der().clone()];
        let key = CertifiedKey::from_der(chain, key, &tls::provider())?;

        Ok(Self {
            certificate: issuer.der().clone(),
            leaf: ServingCertificate {
                key: Arc::new(key),
                not_after,
            },
        })
    }
}

/// Returns the DNS names under which an API server may call the Service.
fn dns_names(config: &SelfSignedConfig) -> Vec<String> {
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
fn set_validity(params: &mut CertificateParams, config: &SelfSignedConfig, now: WallTime) -> i64 {
    let not_before = now.minus(MAX_CLOCK_SKEW).unix_seconds();
    let not_after = now.plus(config.timing.lifetime).unix_seconds();

    // rcgen takes dates of the `time` crate, which is not a direct dependency. Adding a duration to
    // 1970-01-01 produces such a date without naming its type.
    let date = |seconds: i64| {
        let seconds = Duration::from_secs(u64::try_from(seconds).unwrap_or_default());
        rcgen::date_time_ymd(1970, 1, 1) + seconds
    };
    params.not_before = date(not_before);
    params.not_after = date(not_after);
    not_after
}

#[cfg(test)]
mod tests;
