//! Classifies failed TLS handshakes, and explains how to fix them.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError, Error};

/// The maximum depth to which an error's chain of causes is followed.
const MAX_CAUSES: usize = 16;

/// Returns the reason for a failed handshake. It comes from a fixed set of identifiers, so it is
/// suitable as a metric label and as the `reason` of a problem.
///
/// Reasons that start with `client_` mean that the server rejected the client's certificate.
pub fn tls_error_reason(error: &Error) -> &'static str {
    match error {
        Error::InvalidCertificate(error) => certificate_reason(error),
        Error::AlertReceived(alert) => alert_reason(*alert),
        Error::NoCertificatesPresented => "no_certificate",
        Error::InvalidMessage(_) => "not_tls",
        Error::PeerIncompatible(_) | Error::NoApplicationProtocol => "protocol_mismatch",
        Error::InconsistentKeys(_) => "key_mismatch",
        Error::UnsupportedNameType => "name_mismatch",
        _ => "handshake_failed",
    }
}

/// Explains a `reason` and its remedy. The text completes a sentence whose subject is the server,
/// as in "the server has a certificate that expired: renew it".
pub fn tls_explanation(reason: &str) -> &'static str {
    match reason {
        "not_tls" => {
            "does not use TLS on this port: use its TLS port, or remove TLS from the policy (for \
             Postgres, TLS is the default off the loopback: add sslmode=disable to the URL)"
        }
        "tls_expected" => {
            "expects TLS on this port: enable TLS in the policy, or use the server's plaintext \
             port"
        }
        "no_subject_alt_name" => {
            "presented a certificate with only a common name (CN): issue one with a \
             subjectAltName, or provide its CA and set sslmode=verify-ca (Postgres) or tlsVerify: \
             CA (Redis; ssl_check_hostname=false with --backend)"
        }
        "name_mismatch" => {
            "presented a certificate for a different host name: fix the address, or set \
             tls.serverName to that name"
        }
        "certificate_version" => {
            "presented an X.509 version 1 certificate: issue a version 3 certificate with a \
             subjectAltName"
        }
        "certificate_is_authority" => {
            "presented a CA certificate instead of a server certificate: issue one for the server \
             from a CA of your own, and add that CA to ca.crt"
        }
        "certificate_expired" => "presented an expired certificate: renew it",
        "certificate_not_yet_valid" => {
            "presented a certificate that is not valid yet: check the clocks on both machines"
        }
        "unknown_ca" => {
            "presented a certificate signed by an unknown CA: add that CA to ca.crt, or set its \
             path in the --backend URL (sslrootcert, ssl_ca_certs)"
        }
        "client_certificate_required" => {
            "requires a client certificate: set tls.clientCertSecretRef"
        }
        "client_certificate_expired" | "client_unknown_ca" | "client_certificate_refused" => {
            "rejected the sidecar's client certificate"
        }
        // TLS 1.2 has one alert for both causes (RFC 5246, section 7.4.6).
        "protocol_mismatch" => {
            "failed the TLS handshake: set tls.clientCertSecretRef if it requires a client \
             certificate, or check its TLS versions and cipher suites"
        }
        _ => "cannot be trusted",
    }
}

fn certificate_reason(error: &CertificateError) -> &'static str {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "certificate_expired"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "certificate_not_yet_valid"
        }
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
            "no_subject_alt_name"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "name_mismatch"
        }
        // The signature is bad if the issuer is a different certificate authority that has the same
        // name as the trusted one.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => "unknown_ca",
        CertificateError::Revoked => "certificate_revoked",
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "certificate_purpose"
        }
        // These errors can be told apart only by their message.
        CertificateError::Other(error) => match &*error.to_string() {
            "CaUsedAsEndEntity" => "certificate_is_authority",
            "UnsupportedCertVersion" => "certificate_version",
            _ => "certificate_invalid",
        },
        _ => "certificate_invalid",
    }
}

const fn alert_reason(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateExpired => "client_certificate_expired",
        AlertDescription::UnknownCA => "client_unknown_ca",
        AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
            "client_certificate_required"
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => "client_certificate_refused",
        AlertDescription::UnrecognisedName => "server_name_unknown",
        AlertDescription::HandshakeFailure
        | AlertDescription::ProtocolVersion
        | AlertDescription::InsufficientSecurity
        | AlertDescription::NoApplicationProtocol => "protocol_mismatch",
        _ => "handshake_failed",
    }
}

/// Returns the [`tls_error_reason`] of the first TLS error among `error` and its causes, or `None`
/// if there is none.
///
/// It also looks inside `io::Error` and `Arc`, which drivers use as wrappers. At most 16 causes are
/// followed.
pub fn find_tls_reason(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    let mut next = Some(error);
    for _ in 0..MAX_CAUSES {
        let error = next?;
        if let Some(tls) = error.downcast_ref::<Error>() {
            return Some(tls_error_reason(tls));
        }
        next = inner_error(error).or_else(|| error.source());
    }
    None
}

/// Returns the error inside an `io::Error` or an `Arc`. Their `source` methods skip that error.
fn inner_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a (dyn StdError + 'static)> {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return Some(error.get_ref()?);
    }

    let shared = error.downcast_ref::<Arc<dyn StdError + Send + Sync>>()?;
    Some(&**shared)
}
