//! Tests publishing against a fake API server, in paused time.

use std::rc::Rc;

use http::Method;
use pawl_kit::admin::Readiness;

use super::*;
use crate::{
    certs::fixtures::{CONFIGURATION, Scene, certificate, configuration, run_scene},
    fixtures::Behavior,
};

/// Runs a scenario concurrently with a publisher.
async fn with_publisher<F: Future<Output = ()>>(
    scenario: impl FnOnce(Rc<Scene>, Publication, Readiness) -> F,
) {
    run_scene(|scene| async move {
        let (publisher, publication) = Publisher::new(scene.config.clone(), scene.clock.clone());
        let readiness = Readiness::new();
        let concern = readiness.concern("certificate");
        tokio::select! {
            () = publisher.run(&concern) => panic!("the publisher exited"),
            () = scenario(scene, publication, readiness) => {}
        }
    })
    .await;
}

/// Publishes the CAs, and panics if that takes longer than `seconds`.
async fn publish_within(
    seconds: u64,
    publication: &mut Publication,
    authorities: &[&CertificateDer<'static>],
) {
    let authorities = authorities.iter().copied().cloned().collect();
    let bound = Duration::from_secs(seconds);
    let published = tokio::time::timeout(bound, publication.publish(authorities));
    published
        .await
        .expect("the CAs should be published in time");
}

/// Starts publishing the CA, and panics if that completes within `seconds`.
async fn not_published(
    seconds: u64,
    publication: &mut Publication,
    authority: &CertificateDer<'static>,
) {
    let bound = Duration::from_secs(seconds);
    let published = tokio::time::timeout(bound, publication.publish(vec![authority.clone()]));
    published
        .await
        .expect_err("the CA should not be published yet");
}

fn sorted(mut certificates: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    certificates.sort_by(|one, other| one.as_ref().cmp(other.as_ref()));
    certificates
}

/// Returns a debug representation that includes all raised concerns.
fn concerns(readiness: &Readiness) -> String {
    format!("{readiness:?}")
}

#[tokio::test(start_paused = true)]
async fn the_bundle_has_the_cas_of_all_running_replicas() {
    with_publisher(|scene, mut publication, _| async move {
        let a = scene.authority_of("a", 600);
        let b = scene.authority_of("b", 600);
        let before = scene.authority_of("a", 500);
        let over = scene.authority_of("b", -1);
        let gone = scene.authority_of("gone", 600);
        let company = certificate("Company CA", 1_000_000_000);
        scene.set_bundles(&[&b, &before, &company, &gone, &over]);

        publish_within(1, &mut publication, &[&a]).await;

        for webhook in 0..2 {
            let bundle = scene.bundle(webhook);
            assert_eq!(bundle[0], company);
            assert_eq!(
                sorted(bundle[1..].to_vec()),
                sorted(vec![a.clone(), b.clone()])
            );
        }

        let configuration = scene.api.get(CONFIGURATION).unwrap();
        let client = &configuration["webhooks"][1]["clientConfig"];
        assert_eq!(client["service"]["name"], "pawl-webhook", "{client}");

        let calls = scene.api.calls();
        let writes: Vec<_> = calls
            .iter()
            .filter(|call| call.method != Method::GET)
            .collect();
        assert_eq!(writes.len(), 1);
        assert!(writes[0].body["metadata"]["resourceVersion"].is_string());

        let pods = |path: &str| path.ends_with("/pods");
        assert!(calls.iter().any(|call| pods(&call.path)));

        // The bundle is now complete, so no further write may follow.
        scene.pass(500).await;
        assert_eq!(scene.api.writes().len(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_single_replica_does_not_list_pods() {
    with_publisher(|scene, mut publication, _| async move {
        let a = scene.authority_of("a", 600);
        publish_within(1, &mut publication, &[&a]).await;
        scene.pass(3_600).await;

        let calls = scene.api.calls();
        assert!(calls.iter().all(|call| !call.path.contains("/pods")));
        assert_eq!(scene.bundle(0), [a]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn if_pods_cannot_be_listed_their_cas_stay() {
    with_publisher(|scene, mut publication, _| async move {
        scene.api.refuse_below(Some(("/api/v1/", 403)));
        let a = scene.authority_of("a", 600);
        let b = scene.authority_of("b", 600);
        scene.set_bundles(&[&b]);

        publish_within(1, &mut publication, &[&a]).await;
        assert_eq!(sorted(scene.bundle(0)), sorted(vec![a, b]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn publishing_succeeds_when_the_watch_shows_the_change() {
    with_publisher(|scene, mut publication, _| async move {
        let a = scene.authority_of("a", 600);
        scene.pass(1).await;
        scene.api.hold_watches();

        not_published(20, &mut publication, &a).await;
        assert_eq!(scene.bundle(0), std::slice::from_ref(&a));

        scene.api.release_watches();
        publish_within(1, &mut publication, &[&a]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_of_replicas_do_not_overwrite_each_other() {
    with_publisher(|scene, mut publication, readiness| async move {
        let a = scene.authority_of("a", 600);
        let b = scene.authority_of("b", 600);
        scene.pass(1).await;
        scene
            .api
            .race_next_write(CONFIGURATION, configuration([&[&b], &[&b]]));

        publish_within(1, &mut publication, &[&a]).await;

        assert_eq!(sorted(scene.bundle(0)), sorted(vec![a, b]));
        let codes: Vec<_> = scene.api.writes().iter().map(|call| call.code).collect();
        assert_eq!(codes, [409, 200]);
        assert!(!concerns(&readiness).contains("not published"));
    })
    .await;
}

/// The watch is paused, so the publisher learns of the other write only through the conflict.
#[tokio::test(start_paused = true)]
async fn a_conflict_is_not_reported_as_a_concern() {
    with_publisher(|scene, mut publication, readiness| async move {
        let a = scene.authority_of("a", 600);
        scene.pass(1).await;
        scene.api.hold_watches();
        scene
            .api
            .race_next_write(CONFIGURATION, configuration([&[], &[]]));

        not_published(20, &mut publication, &a).await;
        assert!(!concerns(&readiness).contains("not published"));
        assert_eq!(scene.api.writes().len(), 1);

        scene.api.release_watches();
        publish_within(1, &mut publication, &[&a]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_ca_that_others_remove_is_restored_at_once() {
    with_publisher(|scene, mut publication, _| async move {
        let a = scene.authority_of("a", 9_000);
        let company = certificate("Company CA", 4_000_000_000);
        publish_within(1, &mut publication, &[&a]).await;

        for bundles in [[&[] as &[_], &[]], [&[&a], &[]], [&[&company], &[&company]]] {
            scene.api.put(CONFIGURATION, configuration(bundles));
            scene.pass(1).await;
            for webhook in 0..2 {
                assert_eq!(scene.bundle(webhook).last(), Some(&a));
            }
        }

        assert_eq!(scene.bundle(0), [company, a]);
        assert_eq!(scene.api.writes().len(), 4);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn missing_pods_and_expired_cas_are_removed_at_the_next_check() {
    with_publisher(|scene, mut publication, _| async move {
        let a = scene.authority_of("a", 9_000);
        let b = scene.authority_of("b", 9_000);
        let over = scene.authority_of("b", 60);
        scene.set_bundles(&[&b, &over]);
        publish_within(1, &mut publication, &[&a]).await;
        assert_eq!(scene.bundle(0).len(), 3);

        scene.pass(601).await;
        assert_eq!(sorted(scene.bundle(0)), sorted(vec![a.clone(), b]));

        scene.api.delete("/api/v1/namespaces/pawl-system/pods/b");
        scene.pass(601).await;
        assert_eq!(scene.bundle(0), [a]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_new_ca_is_published_at_once() {
    with_publisher(|scene, mut publication, _| async move {
        let now = scene.authority_of("a", 600);
        let next = scene.authority_of("a", 900);

        publish_within(1, &mut publication, &[&now]).await;

        publish_within(1, &mut publication, &[&now, &next]).await;
        assert_eq!(scene.bundle(1).len(), 2);

        publish_within(1, &mut publication, &[&next]).await;
        assert_eq!(scene.bundle(1), [next]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_is_reported_and_retried_with_backoff() {
    with_publisher(|scene, mut publication, readiness| async move {
        let a = scene.authority_of("a", 9_000);
        scene.pass(1).await;
        scene.api.behave(Behavior::Refuses(403));

        not_published(120, &mut publication, &a).await;
        assert!(concerns(&readiness).contains("the CA is not published: "));
        let tries = scene.api.writes().len();
        assert!((5..=60).contains(&tries), "{tries} tries");

        scene.api.behave(Behavior::Normal);
        publish_within(31, &mut publication, &[&a]).await;
        assert!(!concerns(&readiness).contains("not published"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn publishing_waits_for_an_api_server_that_starts_later() {
    with_publisher(|scene, mut publication, readiness| async move {
        let a = scene.authority_of("a", 9_000);
        scene.api.behave(Behavior::Refuses(500));
        not_published(120, &mut publication, &a).await;
        assert!(concerns(&readiness).contains("cannot be watched"));

        scene.api.behave(Behavior::Normal);
        publish_within(60, &mut publication, &[&a]).await;
        assert!(!concerns(&readiness).contains("cannot be watched"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn publishing_waits_for_a_missing_configuration() {
    with_publisher(|scene, mut publication, readiness| async move {
        let a = scene.authority_of("a", 9_000);
        scene.api.delete(CONFIGURATION);
        not_published(60, &mut publication, &a).await;
        assert!(concerns(&readiness).contains("does not exist or has no webhook"));

        scene.api.put(CONFIGURATION, json!({"webhooks": []}));
        not_published(60, &mut publication, &a).await;

        scene.set_bundles(&[]);
        publish_within(1, &mut publication, &[&a]).await;
        assert!(!concerns(&readiness).contains("does not exist or has no webhook"));
    })
    .await;
}

#[test]
fn pauses_are_bounded() {
    for failures in 0..40 {
        let pause = backoff(failures);
        assert!((MIN_BACKOFF..=MAX_BACKOFF).contains(&pause), "{pause:?}");
    }
}
