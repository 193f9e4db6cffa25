//! Tests certificate rotation under load: the API server calls the webhook while its certificate
//! changes.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use pawl_crds::LockPolicy;
use pawl_kit::{admin::Readiness, clock::Clock};
use pawl_operator::{
    certs::{Certs, SelfSignedConfig, Source, Timing},
    inject::{self, Defaults, Policies, PullPolicy, Webhook},
};
use prometheus::{Encoder as _, Registry, TextEncoder};
use serde_json::json;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::world::{NAMESPACE, PATIENCE, World};

/// How many certificate rotations the test observes.
const ROTATIONS: u32 = 3;
/// The target rate of admission reviews.
const RATE: u32 = 50;
/// The maximum number of concurrent reviews. More would not increase the rate, and would delay the
/// API calls of the rotation itself.
const UNDER_WAY: usize = 20;

/// A policy source that returns the same policy for every name.
struct Same(Arc<LockPolicy>);

impl Policies for Same {
    fn get(&self, _: &str, _: &str) -> Option<Arc<LockPolicy>> {
        Some(Arc::clone(&self.0))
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
fn expiry(registry: &Registry) -> String {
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
fn webhook() -> inject::Config {
    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy", "metadata": {"name": "payments"},
        "spec": {"backend": {"memory": {}}},
    });
    let policy = serde_json::from_value(policy).unwrap();
    inject::Config {
        image: "pawl-sidecar:test".to_owned(),
        pull_policy: PullPolicy::IfNotPresent,
        version: "0.0.0".to_owned(),
        policies: Arc::new(Same(Arc::new(policy))),
        defaults: Defaults::default(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_review_fails_while_the_certificate_is_rotated() {
    let world = World::new().await;
    let readiness = Readiness::new();
    let registry = Registry::new();
    let config = SelfSignedConfig {
        client: world.client.clone(),
        configuration: "00-pawl-inject".to_owned(),
        service: "pawl-webhook".to_owned(),
        namespace: NAMESPACE.to_owned(),
        pod: "pawl-operator-a".to_owned(),
        timing: Timing {
            lifetime: Duration::from_secs(21),
            start: Duration::from_secs(2),
            settle: Duration::from_secs(2),
            check: Duration::from_secs(1),
        },
    };
    let certs = Certs::new(
        Source::SelfSigned(config),
        Clock::system(),
        &readiness,
        &registry,
    )
    .unwrap();

    let tls = inject::server_config(certs.resolver());
    let webhook = Webhook::new(webhook(), &registry).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    world.route_to(listener.local_addr().unwrap().port()).await;
    let mut servers = JoinSet::new();
    servers.spawn(certs.run());
    servers.spawn(webhook.serve(listener, tls, std::future::pending()));

    let start = Instant::now();
    while !readiness.is_ready() {
        assert!(start.elapsed() < PATIENCE, "the webhook never became ready");
        sleep(Duration::from_millis(20)).await;
    }

    // A review on an existing connection does not exercise the new certificate. This test relies on
    // the API server opening new connections from time to time.
    let pods = world.pods("default");
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let mut reviews = JoinSet::new();
    let mut ticks = interval(Duration::from_secs(1) / RATE);
    // Catch up on ticks that a busy machine has delayed.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut last_expiry = expiry(&registry);
    let mut rotations = 0;
    let mut done = 0_u32;

    let start = Instant::now();
    while rotations < ROTATIONS {
        assert!(start.elapsed() < PATIENCE * 2, "{rotations} rotations");
        ticks.tick().await;

        let pods = pods.clone();
        let dry_run = dry_run.clone();
        reviews.spawn(async move { pods.create(&dry_run, &pod()).await });

        let mut ended = reviews.try_join_next();
        if ended.is_none() && reviews.len() >= UNDER_WAY {
            ended = reviews.join_next().await;
        }
        while let Some(review) = ended {
            review.unwrap().expect("no review fails");
            done += 1;
            ended = reviews.try_join_next();
        }

        let now = expiry(&registry);
        if now != last_expiry {
            last_expiry = now;
            rotations += 1;
        }
    }

    while let Some(review) = reviews.join_next().await {
        review.unwrap().expect("no review fails");
        done += 1;
    }

    let seconds = start.elapsed().as_secs_f64();
    // A busy machine sends fewer reviews, but there must still be enough for each rotation.
    println!("{done} reviews in {seconds:.1} s, {rotations} rotations");
    assert!(done >= 100 * ROTATIONS, "{done} reviews");
}
