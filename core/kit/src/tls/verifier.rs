//! Verifies a server's certificate for policies that set their own server name or certificate
//! authorities.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::{provider, tls_error_reason};

/// Performs the standard, full verification, with three differences.
///
/// * **The server name can be overridden.** Drivers take the name from the address, but a policy
///   may state that the certificate at that address is issued for another name. The name that is
///   sent in the handshake (SNI) is still the driver's.
/// * **A self-signed CA certificate can be the server's certificate.** That is what
///   `openssl req -x509` generates, and rustls rejects any CA certificate in that role. Like libpq
///   and `redis-cli`, this verifier accepts it if the policy trusts exactly that certificate.
/// * **The name can be left unchecked**, if the policy trusts only authorities of its own.
#[derive(Debug)]
pub(super) struct PolicyVerifier {
    pub(super) inner: Arc<WebPkiServerVerifier>,
    /// The authorities that `inner` trusts.
    pub(super) roots: Arc<RootCertStore>,
    /// The name to verify instead of the one that the driver passes.
    pub(super) name_override: Option<ServerName<'static>>,
    /// The certificates that the policy trusts.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub(super) checks_name: bool,
}

impl ServerCertVerifier for PolicyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // These are the two steps of `inner`, which has no revocation lists to check.
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let algorithms = provider().signature_verification_algorithms.all;
        match verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            algorithms,
        ) {
            // When webpki returns this error, it has checked the validity period.
            Err(error)
                if tls_error_reason(&error) == "certificate_is_authority"
                    && self.trusted.iter().any(|trusted| trusted == end_entity) => {}
            result => result?,
        }

        if self.checks_name {
            let name = self.name_override.as_ref().unwrap_or(server_name);
            verify_server_name(&certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
