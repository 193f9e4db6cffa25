//! Tests that perform real handshakes over an in-memory pipe, with generated certificates.

use std::fs;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;

use super::*;
use crate::secrets::SecretDir;

type Issuer = CertifiedIssuer<'static, KeyPair>;

/// A certificate and its key as PEM.
struct CertificatePair {
    certificate: String,
    key: String,
}

fn new_authority(name: &str) -> Issuer {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Issues a certificate for `name`. `customize` can change its parameters before it is signed.
fn issue_with(
    issuer: &Issuer,
    name: &str,
    customize: impl FnOnce(&mut CertificateParams),
) -> CertificatePair {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    customize(&mut params);

    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, issuer).unwrap();
    CertificatePair {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    }
}

fn issue_pair(issuer: &Issuer, name: &str) -> CertificatePair {
    issue_with(issuer, name, |_| {})
}

/// Builds a server that presents this certificate. If `client_ca` is set, the server requires a
/// client certificate issued by it.
fn server_config(pair: &CertificatePair, client_ca: Option<&Issuer>) -> Arc<ServerConfig> {
    let chain = vec![CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();

    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match client_ca {
        None => builder.with_no_client_auth(),
        Some(issuer) => {
            let mut roots = RootCertStore::empty();
            roots.add(issuer.der().clone()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
            builder.with_client_cert_verifier(verifier.build().unwrap())
        }
    };

    Arc::new(builder.with_single_cert(chain, key).unwrap())
}

/// Performs a handshake with `redis.example` as a driver would, and returns the reason if it fails.
/// It also reads one byte, because in TLS 1.3 the client learns only on its first read that the
/// server rejected its certificate.
async fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> Result<(), &'static str> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let (client_io, server_io) = tokio::io::duplex(64 * 1024);
    let name = ServerName::try_from("redis.example").unwrap();

    let serve = async {
        let mut stream = tokio_rustls::TlsAcceptor::from(server)
            .accept(server_io)
            .await?;
        stream.write_all(b"+").await?;
        stream.flush().await
    };
    let connect = async {
        let mut stream = tokio_rustls::TlsConnector::from(client)
            .connect(name, client_io)
            .await?;
        stream.read_u8().await.map(drop)
    };

    let (_, result) = tokio::join!(serve, connect);
    result.map_err(|error| find_tls_reason(&error).unwrap_or("no TLS error"))
}

fn write_secret(dir: &Path, file: SecretFile, content: &str) {
    let dir = dir.join("p");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(file.name()), content).unwrap();
}

const OWN_CA: ClientTls = ClientTls {
    authorities: TrustedAuthorities::File,
    client_certificate: false,
    server_name: None,
};

fn build_material(dir: &Path, tls: &ClientTls) -> Result<TlsMaterial, TlsError> {
    TlsMaterial::build(tls, &SecretDir::new(dir).load("p").unwrap())
}

#[tokio::test]
async fn only_a_valid_certificate_of_our_authority_for_that_name_is_accepted() {
    let ca = new_authority("ours");
    let dir = tempfile::tempdir().unwrap();
    write_secret(dir.path(), SecretFile::Authorities, &ca.pem());
    let client = build_material(dir.path(), &OWN_CA).unwrap().config();

    let good = issue_pair(&ca, "redis.example");
    assert_eq!(
        handshake(client.clone(), server_config(&good, None)).await,
        Ok(())
    );

    let expired = issue_with(&ca, "redis.example", |params| {
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    });
    let not_yet_valid = issue_with(&ca, "redis.example", |params| {
        params.not_before = rcgen::date_time_ymd(2999, 1, 1);
    });
    let wrong_purpose = issue_with(&ca, "redis.example", |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });

    for (pair, reason) in [
        (expired, "certificate_expired"),
        (not_yet_valid, "certificate_not_yet_valid"),
        (wrong_purpose, "certificate_purpose"),
        (issue_pair(&ca, "other.example"), "name_mismatch"),
        (
            issue_pair(&new_authority("theirs"), "redis.example"),
            "unknown_ca",
        ),
        // This authority has the name of the trusted one, but a different key.
        (
            issue_pair(&new_authority("ours"), "redis.example"),
            "unknown_ca",
        ),
    ] {
        assert_eq!(
            handshake(client.clone(), server_config(&pair, None)).await,
            Err(reason)
        );
    }
}

#[tokio::test]
async fn a_server_may_need_p521_and_a_post_quantum_key_exchange() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let params = CertificateParams::new(vec!["redis.example".to_owned()]).unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let dir = tempfile::tempdir().unwrap();
    write_secret(dir.path(), SecretFile::Authorities, &certificate.pem());
    let client = build_material(dir.path(), &OWN_CA).unwrap().config();

    let post_quantum = CryptoProvider {
        kx_groups: vec![rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768],
        ..CryptoProvider::clone(&provider())
    };
    let server = ServerConfig::builder_with_provider(Arc::new(post_quantum))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.into()], key.into())
        .unwrap();

    assert_eq!(handshake(client, Arc::new(server)).await, Ok(()));
}

#[tokio::test]
async fn every_certificate_of_a_file_counts_however_it_was_saved() {
    let authorities = [new_authority("ours"), new_authority("other")];
    let [ours, other] = authorities.each_ref().map(Issuer::pem);
    let dir = tempfile::tempdir().unwrap();

    for bundle in [
        format!("\u{feff}{ours}{other}"),
        format!("{ours}\u{feff}{other}"),
        format!("{}{other}", ours.trim_end()),
        format!("{}\u{feff}{other}", ours.trim_end()),
        format!("{ours}{other}").replace('\n', " \r\n    "),
    ] {
        write_secret(dir.path(), SecretFile::Authorities, &bundle);
        let client = build_material(dir.path(), &OWN_CA).unwrap().config();

        for ca in &authorities {
            let server = server_config(&issue_pair(ca, "redis.example"), None);
            assert_eq!(
                handshake(client.clone(), server).await,
                Ok(()),
                "{bundle:?}"
            );
        }
    }
}

#[tokio::test]
async fn the_server_name_of_a_policy_replaces_the_host_of_the_address() {
    let ca = new_authority("ours");
    let dir = tempfile::tempdir().unwrap();
    write_secret(dir.path(), SecretFile::Authorities, &ca.pem());
    let client = build_material(dir.path(), &OWN_CA.with_server_name("internal").unwrap())
        .unwrap()
        .config();

    assert_eq!(
        handshake(
            client.clone(),
            server_config(&issue_pair(&ca, "internal"), None)
        )
        .await,
        Ok(())
    );
    assert_eq!(
        handshake(
            client.clone(),
            server_config(&issue_pair(&ca, "redis.example"), None)
        )
        .await,
        Err("name_mismatch")
    );
    assert_eq!(
        handshake(
            client,
            server_config(&issue_pair(&new_authority("x"), "internal"), None)
        )
        .await,
        Err("unknown_ca")
    );

    assert_eq!(
        OWN_CA.with_server_name("a b").unwrap_err().category(),
        "server_name"
    );
}

#[tokio::test]
async fn a_client_certificate_is_presented_if_configured() {
    let ca = new_authority("ours");
    let dir = tempfile::tempdir().unwrap();
    let server_pair = issue_pair(&ca, "redis.example");
    let mutual = || server_config(&server_pair, Some(&ca));
    let with_certificate = ClientTls {
        client_certificate: true,
        ..OWN_CA
    };

    write_secret(dir.path(), SecretFile::Authorities, &ca.pem());
    let client = |tls: &ClientTls, pair: &CertificatePair| {
        write_secret(dir.path(), SecretFile::Certificate, &pair.certificate);
        write_secret(dir.path(), SecretFile::Key, &pair.key);
        build_material(dir.path(), tls).unwrap().config()
    };

    let good = issue_pair(&ca, "app");
    let expired = issue_with(&ca, "app", |params| {
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    });

    assert_eq!(
        handshake(client(&with_certificate, &good), mutual()).await,
        Ok(())
    );
    assert_eq!(
        handshake(client(&OWN_CA, &good), mutual()).await,
        Err("client_certificate_required")
    );
    assert_eq!(
        handshake(client(&with_certificate, &expired), mutual()).await,
        Err("client_certificate_expired")
    );

    let foreign = issue_pair(&new_authority("theirs"), "app");
    assert_eq!(
        handshake(client(&with_certificate, &foreign), mutual()).await,
        Err("client_unknown_ca")
    );
}

#[tokio::test]
async fn a_server_without_tls_has_its_own_reason() {
    use tokio::io::AsyncWriteExt;

    let ca = new_authority("ours");
    let dir = tempfile::tempdir().unwrap();
    write_secret(dir.path(), SecretFile::Authorities, &ca.pem());
    let client = build_material(dir.path(), &OWN_CA).unwrap().config();

    let (client_io, mut server_io) = tokio::io::duplex(64 * 1024);
    server_io
        .write_all(b"-ERR unknown command\r\n")
        .await
        .unwrap();
    let name = ServerName::try_from("redis.example").unwrap();
    let error = tokio_rustls::TlsConnector::from(client)
        .connect(name, client_io)
        .await
        .unwrap_err();

    assert_eq!(find_tls_reason(&error), Some("not_tls"));
    let shared: std::sync::Arc<dyn std::error::Error + Send + Sync> = std::sync::Arc::new(error);
    assert_eq!(find_tls_reason(&shared), Some("not_tls"));
    assert_eq!(find_tls_reason(&io_error()), None);
}

fn io_error() -> std::io::Error {
    std::io::Error::other("refused")
}

#[test]
fn bad_files_are_named_with_the_problem() {
    let ca = new_authority("ours");
    let one = issue_pair(&ca, "app");
    let two = issue_pair(&ca, "app");
    let tls = ClientTls {
        client_certificate: true,
        ..OWN_CA
    };
    let dir = tempfile::tempdir().unwrap();
    let message = |authorities: &str, certificate: &str, key: &str| {
        write_secret(dir.path(), SecretFile::Authorities, authorities);
        write_secret(dir.path(), SecretFile::Certificate, certificate);
        write_secret(dir.path(), SecretFile::Key, key);
        let error = build_material(dir.path(), &tls).unwrap_err();
        (
            error.category(),
            error
                .to_string()
                .replace(&dir.path().display().to_string(), "DIR"),
        )
    };

    let (category, text) = message("", &one.certificate, &one.key);
    assert_eq!(
        (category, text.as_str()),
        ("secret_missing", "DIR/p/ca.crt is missing or empty")
    );

    let (category, text) = message("hello", &one.certificate, &one.key);
    assert_eq!(category, "certificate_malformed");
    assert!(
        text.starts_with("DIR/p/ca.crt contains no certificate"),
        "{text}"
    );

    let (category, text) = message(&ca.pem(), &one.certificate, &two.key);
    assert_eq!(category, "key_mismatch");
    assert!(
        text.starts_with(
            "DIR/p/tls.crt and DIR/p/tls.key are not a valid certificate and key pair"
        ),
        "{text}"
    );

    let (_, text) = message(&ca.pem(), &one.certificate, &one.certificate);
    assert!(
        text.starts_with("DIR/p/tls.key contains no private key"),
        "{text}"
    );

    let half = &one.certificate[..one.certificate.len() / 2];
    let (category, text) = message(&ca.pem(), half, &one.key);
    assert_eq!(category, "certificate_malformed");
    assert!(text.starts_with("DIR/p/tls.crt is not valid PEM"), "{text}");

    let (category, text) = message(
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        &one.certificate,
        &one.key,
    );
    assert_eq!(category, "authority_unusable");
    assert!(
        text.starts_with("DIR/p/ca.crt contains an invalid CA certificate"),
        "{text}"
    );

    // An error about a bad key must not quote the key.
    let secret = &one.key[40..80];
    for key in [
        one.key[..one.key.len() - 20].to_owned(),
        one.key.replacen(secret, "*", 1),
        two.key,
    ] {
        let (_, text) = message(&ca.pem(), &one.certificate, &key);
        assert!(!text.contains(&key[40..60]), "no part of a key in {text}");
    }
}

#[tokio::test]
async fn new_files_are_used_and_half_written_ones_are_not() {
    let old = new_authority("old");
    let new = new_authority("new");
    let dir = tempfile::tempdir().unwrap();
    let tls = ClientTls {
        client_certificate: true,
        ..OWN_CA
    };
    let reloading = ReloadingTls::new(tls, SecretDir::new(dir.path()), "p");
    let error = reloading.current().unwrap_err();
    assert_eq!(
        error.category(),
        "secret_missing",
        "there is no good configuration yet: {error}"
    );

    let pairs = [issue_pair(&old, "app"), issue_pair(&new, "app")];
    write_secret(dir.path(), SecretFile::Authorities, &old.pem());
    write_secret(dir.path(), SecretFile::Certificate, &pairs[0].certificate);
    write_secret(dir.path(), SecretFile::Key, &pairs[0].key);
    let first = reloading.current().unwrap();

    assert!(!reloading.refresh().unwrap(), "nothing changed");
    write_secret(dir.path(), SecretFile::Password, "new");
    assert!(
        !reloading.refresh().unwrap(),
        "the password does not affect TLS"
    );

    let servers = [&old, &new].map(|ca| server_config(&issue_pair(ca, "redis.example"), Some(ca)));
    assert_eq!(handshake(first.config(), servers[0].clone()).await, Ok(()));

    // Halfway through a rotation, the new certificate does not match the old key.
    write_secret(dir.path(), SecretFile::Authorities, &new.pem());
    write_secret(dir.path(), SecretFile::Certificate, &pairs[1].certificate);
    assert_eq!(reloading.refresh().unwrap_err().category(), "key_mismatch");
    let kept = reloading.current().unwrap();
    assert_eq!(kept.fingerprint(), first.fingerprint());
    assert_eq!(handshake(kept.config(), servers[0].clone()).await, Ok(()));

    write_secret(dir.path(), SecretFile::Key, &pairs[1].key);
    assert!(reloading.refresh().unwrap());
    let rotated = reloading.current().unwrap();
    assert_ne!(rotated.fingerprint(), first.fingerprint());
    assert_eq!(
        handshake(rotated.config(), servers[1].clone()).await,
        Ok(())
    );
    assert_eq!(
        handshake(rotated.config(), servers[0].clone()).await,
        Err("unknown_ca")
    );

    fs::remove_file(dir.path().join("p/ca.crt")).unwrap();
    assert_eq!(
        reloading.refresh().unwrap_err().category(),
        "secret_missing",
        "there is no fallback to the system's authorities"
    );
    assert_eq!(
        reloading.current().unwrap().fingerprint(),
        rotated.fingerprint()
    );
}

/// This is the situation in Pawl's images, which contain only the binary.
#[tokio::test]
async fn a_system_without_authorities_trusts_the_bundled_roots() {
    let dir = tempfile::tempdir().unwrap();
    build_material(dir.path(), &ClientTls::default()).unwrap();

    let is_location_explicit = false;
    let store = root_store_from(CertificateResult::default(), is_location_explicit).unwrap();
    assert!(store.len() > 50, "{}", store.len());

    let trusted = Vec::new();
    let client = build_config(
        TrustRoots {
            store,
            trusted,
            checks_name: true,
        },
        None,
        None,
    )
    .unwrap();
    let private = self_signed(&["redis.example"], IsCa::NoCa);
    assert_eq!(
        handshake(client, server_config(&private, None)).await,
        Err("unknown_ca")
    );

    let is_location_explicit = true;
    let error = root_store_from(CertificateResult::default(), is_location_explicit).unwrap_err();
    assert_eq!(error.category(), "no_system_authorities");
}

/// Generates a self-signed certificate with these subject alternative names, like
/// `openssl req -x509`.
fn self_signed(names: &[&str], is_ca: IsCa) -> CertificatePair {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.is_ca = is_ca;
    params
        .distinguished_name
        .push(DnType::CommonName, "redis.example");

    let key = KeyPair::generate().unwrap();
    CertificatePair {
        certificate: params.self_signed(&key).unwrap().pem(),
        key: key.serialize_pem(),
    }
}

#[tokio::test]
async fn a_self_signed_certificate_that_is_trusted_itself_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let authority = || IsCa::Ca(BasicConstraints::Unconstrained);
    for is_ca in [authority(), IsCa::NoCa, IsCa::ExplicitNoCa] {
        let own = self_signed(&["redis.example"], is_ca);
        write_secret(dir.path(), SecretFile::Authorities, &own.certificate);
        let client = build_material(dir.path(), &OWN_CA).unwrap().config();
        assert_eq!(handshake(client, server_config(&own, None)).await, Ok(()));
    }

    // A different certificate with the same name is rejected.
    let own = self_signed(&["redis.example"], authority());
    write_secret(dir.path(), SecretFile::Authorities, &own.certificate);
    let client = build_material(dir.path(), &OWN_CA).unwrap().config();
    let other = self_signed(&["redis.example"], authority());
    assert!(
        handshake(client.clone(), server_config(&other, None))
            .await
            .is_err()
    );

    // The trusted certificate is rejected if it is for another name.
    let misnamed = self_signed(&["other.example"], authority());
    write_secret(dir.path(), SecretFile::Authorities, &misnamed.certificate);
    let client = build_material(dir.path(), &OWN_CA).unwrap().config();
    let refused = handshake(client, server_config(&misnamed, None)).await;
    assert_eq!(refused, Err("name_mismatch"));

    // A name that appears only in the CN is not enough.
    let unnamed = self_signed(&[], authority());
    write_secret(dir.path(), SecretFile::Authorities, &unnamed.certificate);
    let client = build_material(dir.path(), &OWN_CA).unwrap().config();
    let refused = handshake(client, server_config(&unnamed, None)).await;
    assert_eq!(refused, Err("no_subject_alt_name"));
    assert!(tls_explanation("no_subject_alt_name").contains("subjectAltName"));
}
