//! Certificates for the servers under test.

use std::{path::Path, sync::Arc, time::Duration};

use pawl_kit::{
    clock::Clock,
    secrets::{SecretDir, SecretFile},
    tls::{ClientTls, TlsMaterial, TrustedAuthorities},
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

/// A self-signed certificate authority (CA) that issues server and client certificates.
pub struct CertificateAuthority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its private key.
#[derive(Clone)]
pub struct TlsIdentity {
    /// The certificate, PEM-encoded.
    pub certificate: String,
    /// The private key, PEM-encoded.
    pub key: String,
}

/// When a certificate expires.
enum CertValidity {
    /// Far in the future.
    Long,
    /// In 2001, so the certificate has already expired.
    Expired,
    /// This long from now.
    For(Duration),
}

impl CertificateAuthority {
    /// Generates a CA with `name` as its common name.
    ///
    /// # Panics
    /// If the random source fails.
    pub fn new(name: &str) -> Self {
        let mut params =
            CertificateParams::new(Vec::new()).expect("an empty list of names is valid");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let key = KeyPair::generate().expect("the key can be created");
        Self(CertifiedIssuer::self_signed(params, key).expect("the certificate can be signed"))
    }

    /// Generates a self-signed certificate that is its own CA, as `openssl req -x509` does.
    ///
    /// # Panics
    /// If a name is invalid.
    pub fn self_signed(names: &[&str]) -> TlsIdentity {
        let alt_names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(alt_names).expect("valid names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

        let key = KeyPair::generate().expect("the key can be created");
        TlsIdentity {
            certificate: params
                .self_signed(&key)
                .expect("the certificate can be signed")
                .pem(),
            key: key.serialize_pem(),
        }
    }

    /// The CA's own certificate, PEM-encoded.
    pub fn certificate(&self) -> String {
        self.0.pem()
    }

    /// Issues a server and client certificate for `names`. The first name is also the common name.
    ///
    /// # Panics
    /// If a name is invalid.
    pub fn issue(&self, names: &[&str]) -> TlsIdentity {
        let subject = names.first().copied().unwrap_or_default();
        self.sign(subject, None, names, CertValidity::Long)
    }

    /// Like [`Self::issue`], but the certificate has already expired.
    ///
    /// # Panics
    /// If a name is invalid.
    pub fn issue_expired(&self, names: &[&str]) -> TlsIdentity {
        let subject = names.first().copied().unwrap_or_default();
        self.sign(subject, None, names, CertValidity::Expired)
    }

    /// Issues a certificate for `names` that expires after `lifetime`.
    ///
    /// # Panics
    /// If a name is invalid.
    pub fn issue_with_lifetime(&self, names: &[&str], lifetime: Duration) -> TlsIdentity {
        let subject = names.first().copied().unwrap_or_default();
        self.sign(subject, None, names, CertValidity::For(lifetime))
    }

    /// Issues a certificate for a client that is identified by common name and organisation, such
    /// as a Kubernetes user and its group.
    ///
    /// # Panics
    /// If the random source fails.
    pub fn issue_client(&self, name: &str, organisation: &str) -> TlsIdentity {
        self.sign(name, Some(organisation), &[], CertValidity::Long)
    }

    fn sign(
        &self,
        subject: &str,
        organisation: Option<&str>,
        names: &[&str],
        validity: CertValidity,
    ) -> TlsIdentity {
        let alt_names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(alt_names).expect("valid names");
        params.distinguished_name.push(DnType::CommonName, subject);
        if let Some(organisation) = organisation {
            let name = DnType::OrganizationName;
            params.distinguished_name.push(name, organisation);
        }
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];

        match validity {
            CertValidity::Long => {}
            CertValidity::Expired => {
                params.not_before = rcgen::date_time_ymd(2000, 1, 1);
                params.not_after = rcgen::date_time_ymd(2001, 1, 1);
            }
            CertValidity::For(lifetime) => {
                let now = Clock::system().wall().unix_millis().unsigned_abs();
                params.not_after =
                    rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(now) + lifetime;
            }
        }

        let key = KeyPair::generate().expect("the key can be created");
        let certificate = params
            .signed_by(&key, &self.0)
            .expect("the certificate can be signed");
        TlsIdentity {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        }
    }

    /// Builds a client configuration that trusts only this CA, and presents `identity` if given.
    ///
    /// # Panics
    /// If the identity is invalid.
    pub fn client_config(&self, identity: Option<&TlsIdentity>) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        let root =
            CertificateDer::from_pem_slice(self.certificate().as_bytes()).expect("valid PEM");
        roots.add(root).expect("a valid CA certificate");

        let provider = pawl_kit::tls::provider();
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider supports these TLS versions")
            .with_root_certificates(roots);

        Arc::new(match identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes());
                let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes());
                builder
                    .with_client_auth_cert(
                        vec![certificate.expect("valid PEM")],
                        key.expect("valid PEM"),
                    )
                    .expect("certificate and key match")
            }
        })
    }
}

/// Builds the client configuration that a policy gets if its `ca.crt` contains `certificate`.
///
/// # Panics
/// If the string is not a certificate.
pub fn client_config_trusting(certificate: &str) -> Arc<ClientConfig> {
    let dir = tempfile::tempdir().expect("the directory can be created");
    let secrets = dir.path().join("policy");
    std::fs::create_dir(&secrets).expect("the directory is writable");
    std::fs::write(secrets.join(SecretFile::Authorities.name()), certificate)
        .expect("the directory is writable");

    let secrets = SecretDir::new(dir.path()).load("policy");
    let tls = ClientTls {
        authorities: TrustedAuthorities::File,
        ..ClientTls::default()
    };
    TlsMaterial::build(&tls, &secrets.expect("the file can be read"))
        .expect("a valid certificate")
        .config()
}

impl TlsIdentity {
    /// Generates a self-signed X.509 version 1 certificate. That version has no extensions, and
    /// therefore no subjectAltName.
    ///
    /// # Panics
    /// If `openssl` is missing or generates a different version.
    pub fn self_signed_v1(name: &str) -> Self {
        let dir = tempfile::tempdir().expect("the directory can be created");
        let openssl = |arguments: &[&str]| {
            let output = std::process::Command::new("openssl")
                .args(arguments)
                .current_dir(dir.path())
                .output()
                .expect("openssl runs: install it with `apt-get install openssl`");
            assert!(output.status.success(), "{arguments:?}: {output:?}");
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
        };

        let subject = format!("/CN={name}");
        // The default configuration adds extensions, which need version 3.
        let mut arguments = vec!["req", "-x509", "-config", "/dev/null", "-subj", &subject];
        arguments.extend(["-newkey", "rsa:2048", "-nodes"]);
        arguments.extend(["-keyout", "key", "-out", "certificate"]);
        // Since OpenSSL 3.2, version 1 needs this option, which older releases reject.
        if openssl(&["req", "-help"]).contains("-x509v1") {
            arguments.push("-x509v1");
        }
        openssl(&arguments);

        let text = openssl(&["x509", "-in", "certificate", "-noout", "-text"]);
        assert!(text.contains("Version: 1 "), "{text}");

        let read =
            |name| std::fs::read_to_string(dir.path().join(name)).expect("openssl wrote the file");
        Self {
            certificate: read("certificate"),
            key: read("key"),
        }
    }

    /// Writes `<name>.crt` and `<name>.key` to a directory.
    ///
    /// # Panics
    /// If the files cannot be written.
    pub fn write(&self, dir: &Path, name: &str) {
        for (extension, text) in [("crt", &self.certificate), ("key", &self.key)] {
            std::fs::write(dir.join(format!("{name}.{extension}")), text)
                .expect("the directory is writable");
        }
    }
}
