use std::{net::Ipv4Addr, time::Duration};

use kube::{Client, Config};
use pawl_kit::clock::Clock;
use rustls::{
    RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _},
    pki_types::{ServerName, UnixTime},
};

use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::*;
use crate::certs::RotationTiming;

fn config() -> SelfSignedConfig {
    let url = format!("http://{}:1", Ipv4Addr::LOCALHOST);
    SelfSignedConfig {
        client: Client::try_from(Config::new(url.parse().unwrap())).unwrap(),
        configuration: "00-pawl-inject".to_owned(),
        service: "pawl-webhook".to_owned(),
        namespace: "pawl-system".to_owned(),
        pod: "pawl-operator-7c9f".to_owned(),
        timing: RotationTiming::default(),
    }
}

/// Verifies the serving certificate of `presented` for the host `name`, as a client that trusts
/// only the CA of `trusted` would.
fn verify(
    name: &str,
    trusted: &CertificateAuthority,
    presented: &CertificateAuthority,
    at: WallTime,
) -> Result<(), rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.certificate.clone()).unwrap();
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), tls::provider())
        .build()
        .unwrap();

    let at = Duration::from_secs(u64::try_from(at.unix_seconds()).unwrap());
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let chain = &presented.leaf.key.cert;
    verifier
        .verify_server_cert(&chain[0], &[], &name, &[], UnixTime::since_unix_epoch(at))
        .map(|_| ())
}

#[tokio::test]
async fn an_api_server_that_trusts_the_ca_accepts_the_certificate() {
    let config = config();
    let now = Clock::system().wall();
    let ca = CertificateAuthority::generate(&config, now).unwrap();
    let other_ca = CertificateAuthority::generate(&config, now).unwrap();
    let day = Duration::from_hours(24);

    for name in [
        "pawl-webhook.pawl-system.svc",
        "pawl-webhook.pawl-system.svc.cluster.local",
    ] {
        assert_eq!(verify(name, &ca, &ca, now), Ok(()));

        // The certificate is accepted by an API server whose clock is behind, and in the last
        // second of its lifetime.
        assert_eq!(
            verify(name, &ca, &ca, now.minus(Duration::from_mins(59))),
            Ok(())
        );
        assert_eq!(verify(name, &ca, &ca, now.plus(day)), Ok(()));

        // It is rejected after its expiry, and so is a certificate from another CA.
        verify(name, &ca, &ca, now.plus(day + Duration::from_secs(2))).unwrap_err();
        verify(name, &ca, &other_ca, now).unwrap_err();
    }

    verify("pawl-webhook.other.svc", &ca, &ca, now).unwrap_err();
    assert_eq!(ca.leaf.not_after, now.plus(day).unix_seconds());
}

/// rustls does not check these constraints in a root certificate, but other verifiers may. They
/// also limit the damage if the CA's key leaks.
#[tokio::test]
async fn a_ca_can_only_sign_serving_certificates() {
    let authority = CertificateAuthority::generate(&config(), Clock::system().wall()).unwrap();
    let (_, parsed) = X509Certificate::from_der(&authority.certificate).unwrap();

    let constraints = parsed.basic_constraints().unwrap().unwrap().value;
    assert!(constraints.ca);
    assert_eq!(constraints.path_len_constraint, Some(0));

    let usage = parsed.key_usage().unwrap().unwrap().value;
    assert!(usage.key_cert_sign() && !usage.digital_signature());

    let mut names = parsed.subject().iter_common_name();
    let name = names.next().unwrap().as_str().unwrap();
    assert_eq!(name, "pawl-operator/pawl-operator-7c9f");
}
