//! Tests self-signed certificates in paused time. At every moment, API servers have to trust the
//! certificate that is being served.

use std::{collections::VecDeque, rc::Rc};

use http::Method;
use pawl_kit::admin::Readiness;
use prometheus::IntGauge;
use rustls::{pki_types::CertificateDer, sign::CertifiedKey};

use super::*;
use crate::{
    certs::fixtures::{Scene, accepts, run_scene},
    fixtures::Behavior,
};

/// The externally visible state of a replica: its certificate and its readiness.
struct Served {
    serving: Serving,
    readiness: Readiness,
}

impl Served {
    fn new() -> Self {
        Self {
            serving: Serving::new(IntGauge::new("expiry", "expiry").unwrap()),
            readiness: Readiness::new(),
        }
    }

    fn is_ready(&self) -> bool {
        assert_eq!(self.readiness.is_ready(), self.serving.served().is_some());
        self.readiness.is_ready()
    }

    /// Returns the number of seconds until the served certificate expires.
    fn left(&self, scene: &Scene) -> i64 {
        self.serving.not_after().unwrap() - scene.clock.wall().unix_seconds()
    }
}

/// Runs a scenario concurrently with the rotation.
async fn with_rotation<F: Future<Output = ()>>(scenario: impl FnOnce(Rc<Scene>, Rc<Served>) -> F) {
    run_scene(|scene| async move {
        let served = Rc::new(Served::new());
        let latch = served.readiness.latch("certificate");
let publish_concern = served.readiness.concern("certificate");
let expiry_concern = served.readiness.concern("certificate/end");
let config = scene.config.clone();
let clock = scene.clock.clone();

tokio::select! {
    () = run(config, clock, &served.serving, latch, &publish_concern, &expiry_concern) => panic!("the rotation exited"),
            () = scenario(scene, Rc::clone(&served)) => {}
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_served_only_after_api_servers_trust_its_ca() {
    with_rotation(|scene, served| async move {
        scene.api.hold_watches();
        scene.api.behave(Behavior::Refuses(500));
        scene.pass(60).await;
        assert!(!served.is_ready());
        assert_eq!(served.serving.not_after(), None);

        scene.api.behave(Behavior::Normal);
        scene.pass(60).await;
        assert_eq!(scene.bundle(0).len(), 1);
        assert!(!served.is_ready(), "the watch has not shown the CA yet");

        // Once the watch shows the CA, the startup delay of 5 s still has to pass.
        scene.api.release_watches();
        scene.pass(4).await;
        assert!(!served.is_ready());
        scene.pass(2).await;
        assert!(served.is_ready());
        let shown = served.serving.served().unwrap();
        assert!(accepts(&scene.bundle(0), &shown, scene.clock.wall()));
    })
    .await;
}

/// The bundles and served certificates of the last minute. API servers may still use any of these
/// bundles, and connections any of these certificates.
struct LastMinute {
    bundles: VecDeque<Vec<CertificateDer<'static>>>,
    shown: VecDeque<std::sync::Arc<CertifiedKey>>,
}

impl LastMinute {
    /// Records the current bundle and certificate, and asserts that both are compatible with all
    /// recent ones. It is called once per second.
    fn look(&mut self, scene: &Scene, served: &Served) {
        let bundle = scene.bundle(0);
        let shown = served.serving.served().unwrap();
        let is_new = self.bundles.back() != Some(&bundle)
            || self.shown.back().map(|last| &last.cert) != Some(&shown.cert);
        let now = scene.clock.wall();

        if is_new {
            let mut bundles = self.bundles.iter().chain([&bundle]);
            assert!(bundles.all(|bundle| accepts(bundle, &shown, now)));
            assert!(self.shown.iter().all(|shown| accepts(&bundle, shown, now)));
        }

        self.bundles.push_back(bundle);
        self.shown.push_back(shown);
        if self.bundles.len() > 58 {
            self.bundles.pop_front();
            self.shown.pop_front();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn api_servers_accept_the_certificate_through_all_rotations() {
    with_rotation(|scene, served| async move {
        scene.pass(10).await;
        let mut last_minute = LastMinute {
            bundles: VecDeque::new(),
            shown: VecDeque::new(),
        };
        let mut ends = vec![served.serving.not_after().unwrap()];
        let mut alone = 0;
        scene.api.calls();

        for _ in 0..5_400 {
            scene.pass(1).await;
            last_minute.look(&scene, &served);
            // At least a third of the lifetime remains, minus one poll interval, one propagation
            // delay and some slack.
            assert!(served.left(&scene) > 600 - 36 - 60 - 5);

            let end = served.serving.not_after().unwrap();
            if *ends.last().unwrap() != end {
                ends.push(end);
            }
            alone += usize::from(scene.bundle(0).len() == 1);
        }

        assert_eq!(ends.len(), 5, "{ends:?}");
        assert!(ends.windows(2).all(|pair| pair[1] - pair[0] >= 1_200));
        assert!(alone > 4_800, "the old CA is removed: {alone}");
        assert_eq!(scene.api.writes().len(), 8, "two writes for each rotation");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_api_server_delays_the_rotation() {
    with_rotation(|scene, served| async move {
        scene.pass(1_000).await;
        let before = served.serving.not_after();

        scene.api.behave(Behavior::Refuses(500));
        scene.pass(1_700).await;
        assert_eq!(
            served.serving.not_after(),
            before,
            "the old certificate stays in use"
        );

        scene.api.behave(Behavior::Normal);
        while served.serving.not_after() == before {
            scene.pass(1).await;
        }
        assert!(
            served.left(&scene) > 1_200,
            "{} s left",
            served.left(&scene)
        );
        let shown = served.serving.served().unwrap();
        assert!(accepts(&scene.bundle(0), &shown, scene.clock.wall()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_process_removes_its_earlier_ca() {
    with_rotation(|scene, _| async move {
        let before = scene.authority_of("a", 600);
        scene.set_bundles(&[&before]);
        scene.pass(10).await;

        let bundle = scene.bundle(0);
        assert!(bundle.len() == 1 && !bundle.contains(&before));

        let calls = scene.api.calls();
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
async fn a_near_expiry_is_reported_without_other_events() {
    run_scene(|scene| async move {
        let served = Served::new();
        let mut config = scene.config.clone();
        config.timing.lifetime = Duration::from_hours(6);
        let pair = make(&config, &scene.clock).await.pair;
        let concern = served.readiness.concern("certificate/end");
        let is_reported = || format!("{:?}", served.readiness).contains("expires in");

        let scenario = async {
            scene.pass(600).await;
            assert!(!is_reported());

            served.serving.switch(&pair);
            scene.pass(4 * 3_600).await;
            assert!(!is_reported());

            scene.pass(3_600).await;
            assert!(is_reported());
        };

        tokio::select! {
            () = monitor_expiry(&config.timing, &scene.clock, &served.serving, &concern) => {}
            () = scenario => {}
        }
    })
    .await;
}
