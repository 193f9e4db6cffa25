//! Tests self-signed certificates in paused time. At every moment, API servers have to trust the
//! certificate that is being served.

use std::{collections::VecDeque, rc::Rc};

use http::Method;
use pawl_kit::admin::Readiness;
use prometheus::IntGauge;
use rustls::{pki_types::CertificateDer, sign::CertifiedKey};

use super::*;
use crate::{
    certs::fixtures::{CertsHarness, is_accepted, run_scenario},
    fixtures::ApiBehavior,
};

/// The externally visible state of a replica: its certificate and its readiness.
struct ReplicaState {
    resolver: CertificateResolver,
    readiness: Readiness,
}

impl ReplicaState {
    fn new() -> Self {
        Self {
            resolver: CertificateResolver::new(IntGauge::new("expiry", "expiry").unwrap()),
            readiness: Readiness::new(),
        }
    }

    fn is_ready(&self) -> bool {
        assert_eq!(
            self.readiness.is_ready(),
            self.resolver.current_key().is_some()
        );
        self.readiness.is_ready()
    }

    /// Returns the number of seconds until the served certificate expires.
    fn remaining_secs(&self, harness: &CertsHarness) -> i64 {
        self.resolver.not_after().unwrap() - harness.clock.wall().unix_seconds()
    }
}

/// Runs a scenario concurrently with the rotation.
async fn with_rotation<F: Future<Output = ()>>(
    scenario: impl FnOnce(Rc<CertsHarness>, Rc<ReplicaState>) -> F,
) {
    run_scenario(|harness| async move {
        let replica = Rc::new(ReplicaState::new());
        let latch = replica.readiness.latch("certificate");
        let publish_concern = replica.readiness.concern("certificate");
        let expiry_concern = replica.readiness.concern("certificate/end");
        let rotation = run(
            harness.config.clone(),
            harness.clock.clone(),
            &replica.resolver,
            latch,
            &publish_concern,
            &expiry_concern,
        );

        tokio::select! {
            () = rotation => panic!("the rotation exited"),
            () = scenario(harness, Rc::clone(&replica)) => {}
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_served_only_after_api_servers_trust_its_ca() {
    with_rotation(|harness, replica| async move {
        harness.api.pause_watches();
        harness.api.set_behavior(ApiBehavior::Rejects(500));
        harness.sleep_secs(60).await;
        assert!(!replica.is_ready());
        assert_eq!(replica.resolver.not_after(), None);

        harness.api.set_behavior(ApiBehavior::Normal);
        harness.sleep_secs(60).await;
        assert_eq!(harness.bundle(0).len(), 1);
        assert!(!replica.is_ready(), "the watch has not shown the CA yet");

        // Once the watch shows the CA, the startup delay of 5 s still has to pass.
        harness.api.resume_watches();
        harness.sleep_secs(4).await;
        assert!(!replica.is_ready());
        harness.sleep_secs(2).await;
        assert!(replica.is_ready());
        let certificate = replica.resolver.current_key().unwrap();
        assert!(is_accepted(
            &harness.bundle(0),
            &certificate,
            harness.clock.wall()
        ));
    })
    .await;
}

/// How many seconds [`RecentHistory`] covers: the propagation delay, minus some slack.
const HISTORY_SECS: usize = 58;

/// The bundles and served certificates of the last minute. API servers may still use any of these
/// bundles, and connections any of these certificates.
struct RecentHistory {
    bundles: VecDeque<Vec<CertificateDer<'static>>>,
    certificates: VecDeque<std::sync::Arc<CertifiedKey>>,
}

impl RecentHistory {
    /// Records the current bundle and certificate, and asserts that both are compatible with all
    /// recent ones. It is called once per second.
    fn record_and_check(&mut self, harness: &CertsHarness, replica: &ReplicaState) {
        let bundle = harness.bundle(0);
        let certificate = replica.resolver.current_key().unwrap();
        let is_new = self.bundles.back() != Some(&bundle)
            || self.certificates.back().map(|last| &last.cert) != Some(&certificate.cert);
        let now = harness.clock.wall();

        if is_new {
            let mut bundles = self.bundles.iter().chain([&bundle]);
            assert!(bundles.all(|bundle| is_accepted(bundle, &certificate, now)));
            assert!(self.certificates.iter().all(|certificate| is_accepted(
                &bundle,
                certificate,
                now
            )));
        }

        self.bundles.push_back(bundle);
        self.certificates.push_back(certificate);
        if self.bundles.len() > HISTORY_SECS {
            self.bundles.pop_front();
            self.certificates.pop_front();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn api_servers_accept_the_certificate_through_all_rotations() {
    with_rotation(|harness, replica| async move {
        harness.sleep_secs(10).await;
        let mut history = RecentHistory {
            bundles: VecDeque::new(),
            certificates: VecDeque::new(),
        };
        let mut expiries = vec![replica.resolver.not_after().unwrap()];
        let mut secs_with_single_ca = 0;
        harness.api.take_calls();

        // Observe three lifetimes of 30 minutes, which contain four rotations.
        for _ in 0..5_400 {
            harness.sleep_secs(1).await;
            history.record_and_check(&harness, &replica);
            // At least a third of the lifetime remains, minus one poll interval, one propagation
            // delay and some slack.
            assert!(replica.remaining_secs(&harness) > 600 - 10 - 60 - 5);

            let expiry = replica.resolver.not_after().unwrap();
            if *expiries.last().unwrap() != expiry {
                expiries.push(expiry);
            }
            secs_with_single_ca += usize::from(harness.bundle(0).len() == 1);
        }

        assert_eq!(expiries.len(), 5, "{expiries:?}");
        assert!(expiries.windows(2).all(|pair| pair[1] - pair[0] >= 1_200));
        assert!(
            secs_with_single_ca > 4_800,
            "the old CA is removed: {secs_with_single_ca}"
        );
        assert_eq!(
            harness.api.take_writes().len(),
            8,
            "two writes for each rotation"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_api_server_delays_the_rotation() {
    with_rotation(|harness, replica| async move {
        harness.sleep_secs(1_000).await;
        let before = replica.resolver.not_after();

        harness.api.set_behavior(ApiBehavior::Rejects(500));
        harness.sleep_secs(1_700).await;
        assert_eq!(
            replica.resolver.not_after(),
            before,
            "the old certificate stays in use"
        );

        harness.api.set_behavior(ApiBehavior::Normal);
        while replica.resolver.not_after() == before {
            harness.sleep_secs(1).await;
        }
        assert!(
            replica.remaining_secs(&harness) > 1_200,
            "{} s left",
            replica.remaining_secs(&harness)
        );
        let certificate = replica.resolver.current_key().unwrap();
        assert!(is_accepted(
            &harness.bundle(0),
            &certificate,
            harness.clock.wall()
        ));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_process_removes_its_earlier_ca() {
    with_rotation(|harness, _| async move {
        let before = harness.replica_ca("a", 600);
        harness.set_bundles(&[&before]);
        harness.sleep_secs(10).await;

        let bundle = harness.bundle(0);
        assert!(bundle.len() == 1 && !bundle.contains(&before));

        let calls = harness.api.take_calls();
        assert_eq!(
            calls
                .iter()
                .filter(|call| call.method == Method::PATCH)
                .count(),
            1
        );
    })
    .await;
}

/// A certificate may be served for hours without any other event waking the task.
#[tokio::test(start_paused = true)]
async fn an_imminent_expiry_is_reported_without_other_events() {
    run_scenario(|harness| async move {
        let replica = ReplicaState::new();
        let mut config = harness.config.clone();
        config.timing.lifetime = Duration::from_hours(6);
        let certificate = generate_with_retry(&config, &harness.clock).await.leaf;
        let concern = replica.readiness.concern("certificate/end");
        let is_reported = || format!("{:?}", replica.readiness).contains("expires in");

        let scenario = async {
            harness.sleep_secs(600).await;
            assert!(!is_reported());

            replica.resolver.switch_to(&certificate);
            harness.sleep_secs(4 * 3_600).await;
            assert!(!is_reported());

            // The last hour begins in 50 minutes, and a poll must follow within 10 s.
            harness.sleep_secs(50 * 60 + 11).await;
            assert!(is_reported());
        };

        tokio::select! {
            () = monitor_expiry(&config.timing, &harness.clock, &replica.resolver, &concern) => {}
            () = scenario => {}
        }
    })
    .await;
}

/// When a paused virtual machine resumes, a certificate is suddenly due, although no timer has
/// advanced. Only the next poll notices that.
#[tokio::test(start_paused = true)]
async fn a_certificate_that_becomes_due_is_noticed_within_ten_seconds() {
    run_scenario(|harness| async move {
        let timing = RotationTiming::default();
        let due_at = harness.clock.wall().plus(Duration::from_secs(1));
        let not_after = due_at.plus(timing.lifetime / 3).unix_seconds();

        wait_until_due(&harness.clock, &timing, not_after).await;

        let delay = harness.clock.wall().saturating_since(due_at);
        assert!(delay <= Duration::from_secs(10), "{delay:?}");
    })
    .await;
}
