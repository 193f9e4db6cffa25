//! TLS for Postgres connections, using rustls.
//!
//! The URL's `sslmode` selects whether TLS is used: `disable`, `prefer` (the default) or `require`.
//! Whenever it is used, the server's certificate is verified.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::store::StoreError;

/// Creates a connector that trusts the certificates in `ca_file`, or the system's certificates if
/// it is `None`.
pub(super) fn connector(ca_file: Option<&Path>) -> Result<MakeRustlsConnect, StoreError> {
    let mut roots = RootCertStore::empty();
    if let Some(path) = ca_file {
        let ca_error =
            |e: &dyn std::fmt::Display| StoreError::CaFile(format!("{}: {e}", path.display()));
        let text = std::fs::read_to_string(path).map_err(|e| ca_error(&e))?;
        // The parser would skip a certificate that follows a byte order mark.
        for certificate in CertificateDer::pem_slice_iter(text.replace('\u{feff}', "\n").as_bytes())
        {
            // The parser's error would quote the file, which may also have a private key.
            let certificate = certificate.map_err(|_| ca_error(&"it is not valid PEM"))?;
            roots.add(certificate).map_err(|e| ca_error(&e))?;
        }
        if roots.is_empty() {
            return Err(ca_error(&"it contains no certificate"));
        }
    } else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            // The container image contains only the executable, so fall back to the built-in roots.
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
    }

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| StoreError::CaFile(e.to_string()))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(MakeRustlsConnect::new(config))
}
