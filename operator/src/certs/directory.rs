//! Loads the certificate from a directory, such as a mounted Secret that cert-manager maintains.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use pawl_kit::{
    admin::{HealthConcern, ReadinessLatch},
    clock::Clock,
    text, tls,
    watch::DirectoryWatch,
};
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{
    report_expiry,
    resolver::{CertificateResolver, ServingCertificate},
};

/// How often the files are reloaded while the watch reports no change.
const POLL_INTERVAL: Duration = Duration::from_mins(1);

/// Why `tls.crt` and `tls.key` cannot be served.
#[derive(Debug, thiserror::Error)]
enum CertificateLoadError {
    #[error("failed to read {file}: {source}")]
    Read {
        file: &'static str,
        source: io::Error,
    },
    #[error("tls.crt contains no PEM certificate")]
    NoCertificate,
    #[error("tls.key contains no unencrypted PEM private key")]
    NoKey,
    #[error("tls.crt contains a malformed certificate")]
    Malformed,
    #[error("tls.key does not match the certificate in tls.crt: {0}")]
    Mismatch(#[from] rustls::Error),
    #[error("the certificate in tls.crt expired {} s ago", .seconds)]
    Expired { seconds: i64 },
}

/// Serves the certificate in `directory` forever, and reloads it when it changes. While the files
/// are unusable, the last good certificate stays in use.
pub(super) async fn run(
    directory: &Path,
    clock: &Clock,
    resolver: &CertificateResolver,
    latch: ReadinessLatch,
    concern: &HealthConcern,
) {
    let mut watch = DirectoryWatch::new(directory);
    let mut latch = Some(latch);
    let mut served_chain: Option<Vec<CertificateDer<'static>>> = None;

    loop {
        match load(directory, clock.wall().unix_seconds()) {
            Ok(certificate) => {
                report_expiry(certificate.not_after, clock.wall(), concern);
                if served_chain.as_ref() != Some(&certificate.key.cert) {
                    resolver.switch_to(&certificate);
                    served_chain = Some(certificate.key.cert.clone());
                    tracing::info!(directory = %directory.display(), "loaded the webhook's certificate");
                }
                drop(latch.take());
            }
            Err(error) => {
                tracing::error!(%error, directory = %directory.display(), "failed to load the webhook's certificate");
                concern.raise(error.to_string());
            }
        }

        tokio::select! {
            () = watch.changed() => {}
            // Poll even if the files are unchanged, because the certificate may expire.
            () = clock.sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Reads and validates `tls.crt` and `tls.key`. `now` is a Unix timestamp in seconds.
fn load(directory: &Path, now: i64) -> Result<ServingCertificate, CertificateLoadError> {
    let read = |file: &'static str| {
        let bytes = fs::read(directory.join(file))
            .map_err(|source| CertificateLoadError::Read { file, source })?;
        let pem = text::align_pem(&text::decode(&bytes).unwrap_or_default());
        Ok::<_, CertificateLoadError>(pem.into_bytes())
    };
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&read("tls.crt")?)
        .collect::<Result<_, _>>()
        .map_err(|_| CertificateLoadError::NoCertificate)?;
    let key = PrivateKeyDer::from_pem_slice(&read("tls.key")?)
        .map_err(|_| CertificateLoadError::NoKey)?;

    let leaf = chain.first().ok_or(CertificateLoadError::NoCertificate)?;
    let (_, parsed) =
        X509Certificate::from_der(leaf).map_err(|_| CertificateLoadError::Malformed)?;
    let not_after = parsed.validity().not_after.timestamp();
    if not_after <= now {
        let seconds = now.saturating_sub(not_after);
        return Err(CertificateLoadError::Expired { seconds });
    }

    let key = CertifiedKey::from_der(chain, key, &tls::provider())?;
    Ok(ServingCertificate {
        key: Arc::new(key),
        not_after,
    })
}

#[cfg(test)]
mod tests;
