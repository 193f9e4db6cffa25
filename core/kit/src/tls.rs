//! TLS for connections to backends, using rustls. The server's certificate is always verified.
//!
//! [`ClientTls`] holds a policy's TLS settings, [`TlsMaterial`] is built from those settings and
//! the policy's secret files, and [`ReloadingTls`] rebuilds it when the files change.
//!
//! Verification cannot be disabled, and there is no fallback. If a policy specifies its own
//! certificate authorities and the file is missing, that is an error; the system's authorities are
//! not used instead.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use rustls_native_certs::{CertificateResult, ErrorKind};

use crate::secrets::{Fingerprint, Secret, SecretBundle, SecretError, SecretFile};
use crate::text::{align_pem, decode};

mod reason;
mod reload;
mod verifier;

pub use reason::{find_tls_reason, tls_error_reason, tls_explanation};
pub use reload::ReloadingTls;

/// Which certificate authorities to trust.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TrustedAuthorities {
    /// The system's authorities, from `SSL_CERT_FILE` and `SSL_CERT_DIR` or from the platform's
    /// store. They are loaded when a configuration needs them. If the system has none, as in an
    /// image that contains only the binary, the bundled `webpki-roots` are used.
    #[default]
    System,
    /// Only the authorities in `ca.crt`.
    File,
    /// Like [`Self::File`], but their certificates are accepted for any name, unless
    /// [`ClientTls::server_name`] is set. This is libpq's `verify-ca`, for an authority that signs
    /// only the certificates of one server.
    FileForAnyName,
}

/// The TLS settings of a policy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClientTls {
    /// The authorities that may sign the server's certificate.
    pub authorities: TrustedAuthorities,
    /// Whether to present the client certificate in `tls.crt` and `tls.key`.
    pub client_certificate: bool,
    /// The name that the server's certificate must be valid for. With `None`, the host in the
    /// server's address is used.
    pub server_name: Option<ServerName<'static>>,
}

impl ClientTls {
    /// Sets the name that the server's certificate must be valid for.
    ///
    /// # Errors
    /// Fails if `name` is neither a DNS name nor an IP address.
    pub fn with_server_name(mut self, name: &str) -> Result<Self, TlsError> {
        let parsed = ServerName::try_from(name.to_owned());
        self.server_name = Some(parsed.map_err(|source| TlsError::ServerName {
            name: name.to_owned(),
            source,
        })?);
        Ok(self)
    }
}

/// An error in the TLS configuration. For handshake errors, see [`tls_error_reason`].
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A file has PEM markers, but the content between them is invalid.
    #[error("{} is not valid PEM: {problem}", .path.display())]
    Pem {
        /// The file's path.
        path: PathBuf,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// A file contains no certificate.
    #[error("{} contains no certificate (expected PEM, `-----BEGIN CERTIFICATE-----`)", .path.display())]
    NoCertificate {
        /// The file's path.
        path: PathBuf,
    },
    /// A file contains no private key in a supported format.
    #[error("{} contains no private key (expected unencrypted PEM in PKCS#8, PKCS#1 or SEC1 format)", .path.display())]
    NoKey {
        /// The file's path.
        path: PathBuf,
    },
    /// A certificate in the file cannot be used as a certificate authority.
    #[error("{} contains an invalid CA certificate: {source}", .path.display())]
    Authority {
        /// The file's path.
        path: PathBuf,
        /// The error from rustls.
        source: rustls::Error,
    },
    /// The certificate and the key do not match, or one of them is invalid.
    #[error("{} and {} are not a valid certificate and key pair: {source}", .certificate.display(), .key.display())]
    Pair {
        /// The path of the certificate.
        certificate: PathBuf,
        /// The path of the private key.
        key: PathBuf,
        /// The error from rustls.
        source: rustls::Error,
    },
    /// `SSL_CERT_FILE` or `SSL_CERT_DIR` is set, but no certificate was found there.
    #[error(
        "no CA certificates found in SSL_CERT_FILE or SSL_CERT_DIR: fix or unset them, or provide \
         ca.crt ({cause})"
    )]
    NoSystemAuthorities {
        /// The first error that occurred while loading the certificates.
        cause: String,
    },
    /// The server name is neither a DNS name nor an IP address.
    #[error("`{name}` is not a valid server name: {source}")]
    ServerName {
        /// The rejected name.
        name: String,
        /// The parser's error.
        source: InvalidDnsNameError,
    },
    /// The configuration was rejected by rustls.
    #[error("failed to set up TLS: {0}")]
    Setup(String),
}

impl TlsError {
    /// Returns the kind of error as a short identifier, for logs, metrics and the `reason` of a
    /// problem.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::Secret(error) => error.category(),
            Self::Pem { .. } | Self::NoCertificate { .. } | Self::NoKey { .. } => {
                "certificate_malformed"
            }
            Self::Authority { .. } => "authority_unusable",
            Self::Pair { .. } => "key_mismatch",
            Self::NoSystemAuthorities { .. } => "no_system_authorities",
            Self::ServerName { .. } => "server_name",
            Self::Setup(_) => "tls_setup",
        }
    }
}

/// Says what is wrong with a PEM file. The parser's own message would quote the file.
const fn pem_problem(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } => {
            "BEGIN and END must each have a line of their own; check that the file is complete \
             and has kept its line breaks"
        }
        pem::Error::Base64Decode(_) => "the text between BEGIN and END is not base64",
        _ => "a section is too large",
    }
}

/// Returns aws-lc-rs, the only cryptography provider that the process uses. It is created once.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider())))
}

/// The TLS configuration of a policy, built from its files.
pub struct TlsMaterial {
    config: Arc<ClientConfig>,
    fingerprint: Fingerprint,
}

impl TlsMaterial {
    /// Builds the configuration. The system's certificate authorities (about 300 KB) are read only
    /// if `tls` uses them.
    ///
    /// # Errors
    /// Fails if a required file is missing or invalid. The error names the file and the problem.
    pub fn build(tls: &ClientTls, secrets: &SecretBundle) -> Result<Self, TlsError> {
        let load_pem = |file| {
            let text = secrets.require(file)?.clone();
            let path = secrets.path(file);
            Ok::<_, TlsError>(PemFile { text, path })
        };

        let roots = match tls.authorities {
            TrustedAuthorities::System => TrustRoots::system()?,
            TrustedAuthorities::File => TrustRoots::read(&load_pem(SecretFile::Authorities)?)?,
            TrustedAuthorities::FileForAnyName => TrustRoots {
                checks_name: tls.server_name.is_some(),
                ..TrustRoots::read(&load_pem(SecretFile::Authorities)?)?
            },
        };
        let pair = if tls.client_certificate {
            Some((
                load_pem(SecretFile::Certificate)?,
                load_pem(SecretFile::Key)?,
            ))
        } else {
            None
        };

        Ok(Self {
            config: build_config(roots, tls.server_name.as_ref(), pair)?,
            fingerprint: fingerprint(tls, secrets),
        })
    }

    /// Returns the rustls configuration. If the policy sets a server name, the certificate is
    /// verified against that name, regardless of the name that the driver passes.
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }

    /// Returns the fingerprint of the files that this was built from. Connections that were opened
    /// with a different fingerprint must be replaced.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }
}

/// Omits the configuration, because it contains a private key.
impl fmt::Debug for TlsMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsMaterial(..)")
    }
}

/// Returns the fingerprint of the files that `tls` uses. The password is excluded, because changing
/// it does not require a new handshake.
fn fingerprint(tls: &ClientTls, secrets: &SecretBundle) -> Fingerprint {
    let content = |is_used: bool, file| secrets.get(file).filter(|_| is_used).map(Secret::expose);
    Fingerprint::from_content(&[
        content(
            tls.authorities != TrustedAuthorities::System,
            SecretFile::Authorities,
        ),
        content(tls.client_certificate, SecretFile::Certificate),
        content(tls.client_certificate, SecretFile::Key),
    ])
}

/// The content of a PEM file, with its path for error messages.
struct PemFile {
    text: Secret,
    path: PathBuf,
}

/// The trust anchors for verifying a server.
struct TrustRoots {
    store: RootCertStore,
    /// The certificates in the policy's `ca.crt`, any of which a server may present as its own.
    /// Empty if the system's authorities are used.
    trusted: Vec<CertificateDer<'static>>,
    /// Whether a certificate must be valid for the server's name.
    checks_name: bool,
}

/// Builds the rustls configuration. `pair` is the client's certificate and private key.
fn build_config(
    roots: TrustRoots,
    server_name: Option<&ServerName<'static>>,
    pair: Option<(PemFile, PemFile)>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let TrustRoots {
        store,
        trusted,
        checks_name,
    } = roots;
    let store = Arc::new(store);

    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError::Setup(error.to_string()))?;
    let builder = if server_name.is_none() && trusted.is_empty() {
        builder.with_root_certificates(store)
    } else {
        let inner = WebPkiServerVerifier::builder_with_provider(Arc::clone(&store), provider())
            .build()
            .map_err(|error| TlsError::Setup(error.to_string()))?;
        let verifier = verifier::PolicyVerifier {
            inner,
            roots: store,
            name_override: server_name.cloned(),
            trusted,
            checks_name,
        };
        builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
    };

    let config = match pair {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => builder
            .with_client_auth_cert(certificate.certificates()?, key.private_key()?)
            .map_err(|source| TlsError::Pair {
                certificate: certificate.path,
                key: key.path,
                source,
            })?,
    };
    Ok(Arc::new(config))
}

/// Builds a configuration from individual files. `authorities` defaults to the system's, and `pair`
/// is the client's certificate and private key.
pub(crate) fn config_from_files(
    authorities: Option<&Path>,
    pair: Option<&(PathBuf, PathBuf)>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let roots = match authorities {
        None => TrustRoots::system()?,
        Some(path) => TrustRoots::read(&PemFile::read(path)?)?,
    };
    let pair = match pair {
        None => None,
        Some((certificate, key)) => Some((PemFile::read(certificate)?, PemFile::read(key)?)),
    };

    build_config(roots, None, pair)
}

/// Loads the certificate authorities that the system trusts, or the bundled `webpki-roots` if it
/// has none. Invalid certificates are skipped, as other TLS libraries do.
///
/// # Errors
/// Fails if `SSL_CERT_FILE` or `SSL_CERT_DIR` is set and no certificate is found.
fn system_roots() -> Result<RootCertStore, TlsError> {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_explicit = is_set("SSL_CERT_FILE") || is_set("SSL_CERT_DIR");

    let mut found = rustls_native_certs::load_native_certs();
    // The library misses the sections of this file that do not start their line.
    let file = std::env::var_os("SSL_CERT_FILE").and_then(|path| std::fs::read(path).ok());
    let text = file.as_deref().and_then(decode).unwrap_or_default();
    for certificate in CertificateDer::pem_slice_iter(align_pem(&text).as_bytes()).flatten() {
        if !found.certs.contains(&certificate) {
            found.certs.push(certificate);
        }
    }

    root_store_from(found, is_explicit)
}

/// Builds a store from the certificates that were `found`. If there are none, falls back to the
/// bundled roots, unless the environment chose the location (`is_explicit`).
fn root_store_from(found: CertificateResult, is_explicit: bool) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() && !is_explicit {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    }

    if roots.is_empty() {
        let cause = match found.errors.first() {
            None => "none found".to_owned(),
            Some(error) => match &error.kind {
                ErrorKind::Pem(error) => pem_problem(error).to_owned(),
                _ => error.to_string(),
            },
        };
        return Err(TlsError::NoSystemAuthorities { cause });
    }
    Ok(roots)
}

impl TrustRoots {
    fn system() -> Result<Self, TlsError> {
        Ok(Self {
            store: system_roots()?,
            trusted: Vec::new(),
            checks_name: true,
        })
    }

    fn read(pem: &PemFile) -> Result<Self, TlsError> {
        let trusted = pem.certificates()?;
        let mut store = RootCertStore::empty();
        for certificate in &trusted {
            store
                .add(certificate.clone())
                .map_err(|source| TlsError::Authority {
                    path: pem.path.clone(),
                    source,
                })?;
        }

        Ok(Self {
            store,
            trusted,
            checks_name: true,
        })
    }
}

impl PemFile {
    fn read(path: &Path) -> Result<Self, SecretError> {
        let text = Secret::read(path)?;
        let path = path.to_owned();
        Ok(Self { text, path })
    }

    fn aligned(&self) -> Secret {
        Secret::new(align_pem(self.text.expose()))
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let path = self.path.clone();
        let text = self.aligned();
        let found = CertificateDer::pem_slice_iter(text.expose().as_bytes());
        match found.collect::<Result<Vec<_>, _>>() {
            Err(error) => Err(TlsError::Pem {
                path,
                problem: pem_problem(&error),
            }),
            Ok(certificates) if certificates.is_empty() => Err(TlsError::NoCertificate { path }),
            Ok(certificates) => Ok(certificates),
        }
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let path = self.path.clone();
        PrivateKeyDer::from_pem_slice(self.aligned().expose().as_bytes()).map_err(|error| {
            match error {
                pem::Error::NoItemsFound => TlsError::NoKey { path },
                error => TlsError::Pem {
                    path,
                    problem: pem_problem(&error),
                },
            }
        })
    }
}

#[cfg(test)]
mod tests;
