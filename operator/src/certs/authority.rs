//! A CA in memory, and the serving certificate that it signs.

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

/// Certificates are valid from this long ago, because clocks of API servers may be slow.
const SKEW: Duration = Duration::from_hours(1);

/// Why a certificate could not be created.
#[derive(Debug, thiserror::Error)]
pub(super) enum MakeError {
    /// Creating it failed: the random source, or an invalid name.
    #[error("the certificate cannot be created: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The TLS library does not accept the key.
    #[error("the certificate cannot be used: {0}")]
    Key(#[from] rustls::Error),
}

/// A CA and the one certificate that it signed. The CA's private key is dropped after that.
#[derive(Clone, Debug)]
pub(super) struct Authority {
    /// The CA's certificate.
    pub(super) certificate: CertificateDer<'static>,
    /// The serving certificate.
    pub(super) pair: Pair,
}

impl Authority {
    /// Creates both, valid for the lifetime in `config.timing` from now on.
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

/// The DNS names by which an API server may call the Service.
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

/// Sets the validity; returns the expiry in seconds since 1970.
fn between(params: &mut CertificateParams, config: &SelfSignedConfig, now: WallTime) -> i64 {
    let since = now.minus(SKEW).unix_seconds();
    let until = now.plus(config.timing.lifetime).unix_seconds();
    // rcgen takes dates of the `time` crate, which is not a dependency here; adding to 1970-01-01 avoids naming the
    // type.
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
