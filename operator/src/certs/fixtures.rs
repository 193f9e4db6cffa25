//! Fixtures for the tests of publishing and rotation.

use std::{rc::Rc, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use kube::Client;
use pawl_kit::{
    clock::{Clock, ManualClockHandle, WallTime},
    tls,
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use rustls::{
    RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
    sign::CertifiedKey,
};
use serde_json::{Value, json};

use super::{CA_NAME_PREFIX, RotationTiming, SelfSignedConfig};
use crate::fixtures::{FakeApi, advance_in_step};

pub(super) const CONFIGURATION_PATH: &str =
    "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/00-pawl-inject";
pub(super) const CLOCK_STEP: Duration = Duration::from_millis(100);

/// A manual clock, a fake API server, and the settings of the replica whose pod is named `a`.
pub(super) struct CertsHarness {
    pub(super) clock: Clock,
    pub(super) clock_handle: ManualClockHandle,
    pub(super) api: FakeApi,
    pub(super) config: SelfSignedConfig,
}

impl CertsHarness {
    pub(super) async fn sleep_secs(&self, seconds: u64) {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }

    /// Generates a CA for the replica in `pod` that expires in `seconds`. A negative value gives an
    /// expired CA.
    pub(super) fn replica_ca(&self, pod: &str, seconds: i64) -> CertificateDer<'static> {
        let now = self.clock.wall().unix_seconds();
        ca_certificate(&format!("{CA_NAME_PREFIX}{pod}"), now + seconds)
    }

    /// Returns the certificates in the bundle of the webhook at this index.
    pub(super) fn bundle(&self, webhook: usize) -> Vec<CertificateDer<'static>> {
        let configuration = self.api.get(CONFIGURATION_PATH).unwrap();
        let bundle = &configuration["webhooks"][webhook]["clientConfig"]["caBundle"];
        let bundle = STANDARD
            .decode(bundle.as_str().unwrap_or_default())
            .unwrap();
        let certificates = CertificateDer::pem_slice_iter(&bundle);
        certificates.map(Result::unwrap).collect()
    }

    /// Overwrites the bundles of both webhooks, as another client would.
    pub(super) fn set_bundles(&self, certificates: &[&CertificateDer<'static>]) {
        self.api.put(
            CONFIGURATION_PATH,
            webhook_configuration([certificates, certificates]),
        );
    }
}

/// Generates a self-signed CA certificate with this common name and expiry (a Unix timestamp in
/// seconds).
pub(super) fn ca_certificate(name: &str, not_after: i64) -> CertificateDer<'static> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let seconds = Duration::from_secs(u64::try_from(not_after).unwrap());
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + seconds;

    let key = KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().der().clone()
}

/// Builds a MutatingWebhookConfiguration like the chart's, with two webhooks that have the given
/// bundles.
pub(super) fn webhook_configuration(bundles: [&[&CertificateDer<'static>]; 2]) -> Value {
    let webhook = |name: &str, bundle: &[&CertificateDer<'static>]| {
        let blocks: Vec<_> = bundle
            .iter()
            .map(|certificate| encode_pem(certificate))
            .collect();
        json!({
            "name": name, "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "clientConfig": {
                "service": {"name": "pawl-webhook", "namespace": "pawl-system"},
                "caBundle": STANDARD.encode(blocks.concat()),
            },
        })
    };

    let [first, second] = bundles;
    json!({"webhooks": [webhook("pods.pawl.dev", first), webhook("more.pawl.dev", second)]})
}

fn encode_pem(certificate: &CertificateDer<'_>) -> String {
    let text = STANDARD.encode(certificate);
    format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
}

fn config(client: Client) -> SelfSignedConfig {
    SelfSignedConfig {
        client,
        configuration: "00-pawl-inject".to_owned(),
        service: "pawl-webhook".to_owned(),
        namespace: "pawl-system".to_owned(),
        pod: "a".to_owned(),
        timing: RotationTiming {
            lifetime: Duration::from_mins(30),
            ..RotationTiming::default()
        },
    }
}

/// Runs a scenario in paused time. Both bundles start out empty, and the pods `a` and `b` exist.
pub(super) async fn run_scenario<F: Future<Output = ()>>(
    scenario: impl FnOnce(Rc<CertsHarness>) -> F,
) {
    let (clock, clock_handle) = Clock::manual();
    let (api, client, api_server) = FakeApi::new(clock.clone());
    let harness = Rc::new(CertsHarness {
        clock,
        clock_handle,
        api,
        config: config(client),
    });

    harness.set_bundles(&[]);
    for (name, path) in [
        ("a", "/api/v1/namespaces/pawl-system/pods/a"),
        ("b", "/api/v1/namespaces/pawl-system/pods/b"),
        // A pod in another namespace is not a replica.
        ("gone", "/api/v1/namespaces/shop/pods/gone"),
    ] {
        harness.api.put(path, json!({"metadata": {"name": name}}));
    }

    tokio::select! {
        _ = async { tokio::join!(api_server, advance_in_step(&harness.clock_handle, CLOCK_STEP)) } => {}
        () = scenario(Rc::clone(&harness)) => {}
    }
}

/// Returns whether an API server that trusts the CAs in `trusted` accepts the certificate
/// `presented` at the given time.
pub(super) fn is_accepted(
    trusted: &[CertificateDer<'static>],
    presented: &CertifiedKey,
    at: WallTime,
) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), tls::provider());
    // The builder fails without any root.
    let Ok(verifier) = verifier.build() else {
        return false;
    };

    let at = Duration::from_secs(u64::try_from(at.unix_seconds()).unwrap());
    let name = ServerName::try_from("pawl-webhook.pawl-system.svc").unwrap();
    let at = UnixTime::since_unix_epoch(at);

    verifier
        .verify_server_cert(&presented.cert[0], &[], &name, &[], at)
        .is_ok()
}
