//! Tests certificate rotation under load: the API server calls the webhook while its certificate
//! changes.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use pawl_crds::LockPolicy;
use pawl_kit::{admin::Readiness, clock::Clock};
use pawl_operator::{
    certs::{CertificateManager, CertificateSource, RotationTiming, SelfSignedConfig},
    inject::{self, PolicyLookup, PolicySource, PullPolicy, SidecarDefaults, WebhookServer},
};
use prometheus::{Encoder as _, Registry, TextEncoder};
use serde_json::json;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

use super::harness::{NAMESPACE, OperatorHarness, TIMEOUT, wait_for_operator};

/// How many certificate rotations the test observes.
const ROTATIONS: u32 = 3;
/// The target rate of admission reviews.
const REVIEWS_PER_SECOND: u32 = 50;
/// The maximum number of concurrent reviews. More would not increase the rate, and would delay the
/// API calls of the rotation itself.
const MAX_IN_FLIGHT: usize = 20;

/// A policy source that returns the same policy for every name.
struct FixedPolicy(Arc<LockPolicy>);

impl PolicySource for FixedPolicy {
    fn policy<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, PolicyLookup> {
        Box::pin(std::future::ready(Ok(Arc::clone(&self.0))))
    }
}

fn pod() -> Pod {
    let pod = json!({
        "metadata": {
            "generateName": "app-", "labels": {"pawl.dev/inject": "true"},
            "annotations": {"pawl.dev/policies": "payments"},
        },
        "spec": {"containers": [{"name": "app", "image": "app:1"}]},
    });
    serde_json::from_value(pod).unwrap()
}

/// Returns the metric line with the certificate's expiry, which changes with each rotation.
fn expiry_metric(registry: &Registry) -> String {
    let mut text = Vec::new();
    TextEncoder::new()
        .encode(&registry.gather(), &mut text)
        .unwrap();
    let text = String::from_utf8(text).unwrap();

    let mut lines = text.lines();
    let line =
        lines.find(|line| line.starts_with("pawl_operator_certificate_expiry_timestamp_seconds"));
    line.unwrap().to_owned()
}

/// Returns the configuration of a webhook that finds a policy for every name.
fn webhook_config() -> inject::WebhookConfig {
    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy", "metadata": {"name": "payments"},
        "spec": {"backend": {"memory": {}}},
    });
    let policy = serde_json::from_value(policy).unwrap();
    inject::WebhookConfig {
        image: "pawl-sidecar:test".to_owned(),
        pull_policy: PullPolicy::IfNotPresent,
        version: "0.0.0".to_owned(),
        policies: Arc::new(FixedPolicy(Arc::new(policy))),
        defaults: SidecarDefaults::default(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_review_fails_while_the_certificate_is_rotated() {
    let harness = OperatorHarness::new().await;
    // A review can exceed the chart's 5 s on a busy machine. A wrong certificate still fails it.
    harness.patch_webhook(json!({"timeoutSeconds": 30})).await;

    let readiness = Readiness::new();
    let registry = Registry::new();
    let config = SelfSignedConfig {
        client: harness.client.clone(),
        configuration: "00-pawl-inject".to_owned(),
        service: "pawl-webhook".to_owned(),
        namespace: NAMESPACE.to_owned(),
        pod: "pawl-operator-a".to_owned(),
        timing: RotationTiming {
            lifetime: Duration::from_secs(21),
            startup_delay: Duration::from_secs(2),
            propagation_delay: Duration::from_secs(2),
            check_interval: Duration::from_secs(1),
        },
    };
    let certs = CertificateManager::new(
        CertificateSource::SelfSigned(config),
        Clock::system(),
        &readiness,
        &registry,
    )
    .unwrap();

    let tls = inject::server_config(certs.resolver());
    let webhook = WebhookServer::new(webhook_config(), &registry).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    harness
        .route_webhook_to(listener.local_addr().unwrap().port())
        .await;
    let mut servers = JoinSet::new();
    servers.spawn(certs.run());
    servers.spawn(webhook.serve(listener, tls, std::future::pending()));

    wait_for_operator("the webhook to be ready")
        .until(async || readiness.is_ready())
        .await;

    // A review on an existing connection does not exercise the new certificate. This test relies on
    // the API server opening new connections from time to time.
    let pods = harness.pods("default");
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let mut reviews = JoinSet::new();
    let mut ticks = interval(Duration::from_secs(1) / REVIEWS_PER_SECOND);
    // Catch up on ticks that a busy machine has delayed.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut last_expiry = expiry_metric(&registry);
    let mut rotations = 0;
    let mut completed = 0_u32;

    let start = Instant::now();
    while rotations < ROTATIONS {
        assert!(start.elapsed() < TIMEOUT * 2, "{rotations} rotations");
        ticks.tick().await;

        let pods = pods.clone();
        let dry_run = dry_run.clone();
        reviews.spawn(async move { pods.create(&dry_run, &pod()).await });

        let mut finished = reviews.try_join_next();
        if finished.is_none() && reviews.len() >= MAX_IN_FLIGHT {
            finished = reviews.join_next().await;
        }
        while let Some(review) = finished {
            review.unwrap().expect("no review fails");
            completed += 1;
            finished = reviews.try_join_next();
        }

        let current_expiry = expiry_metric(&registry);
        if current_expiry != last_expiry {
            last_expiry = current_expiry;
            rotations += 1;
        }
    }

    while let Some(review) = reviews.join_next().await {
        review.unwrap().expect("no review fails");
        completed += 1;
    }

    let seconds = start.elapsed().as_secs_f64();
    // A busy machine sends fewer reviews, but there must still be enough for each rotation.
    println!("{completed} reviews in {seconds:.1} s, {rotations} rotations");
    assert!(completed >= 100 * ROTATIONS, "{completed} reviews");
}
