//! Tests publishing against a fake API server, in paused time.

use std::rc::Rc;

use http::Method;
use pawl_kit::admin::Readiness;

use super::*;
use crate::{
    certs::fixtures::{
        CONFIGURATION_PATH, CertsHarness, ca_certificate, run_scenario, webhook_configuration,
    },
    fixtures::ApiBehavior,
};

/// Runs a scenario concurrently with a publisher.
async fn with_publisher<F: Future<Output = ()>>(
    scenario: impl FnOnce(Rc<CertsHarness>, PublisherHandle, Readiness) -> F,
) {
    run_scenario(|harness| async move {
        let (publisher, handle) = CaPublisher::new(harness.config.clone(), harness.clock.clone());
        let readiness = Readiness::new();
        let concern = readiness.concern("certificate");
        tokio::select! {
            () = publisher.run(&concern) => panic!("the publisher exited"),
            () = scenario(harness, handle, readiness) => {}
        }
    })
    .await;
}

/// Publishes the CAs, and panics if that takes longer than `seconds`.
async fn publish_within(
    seconds: u64,
    handle: &mut PublisherHandle,
    authorities: &[&CertificateDer<'static>],
) {
    let authorities = authorities.iter().copied().cloned().collect();
    let limit = Duration::from_secs(seconds);
    let published = tokio::time::timeout(limit, handle.publish(authorities));
    published
        .await
        .expect("the CAs should be published in time");
}

/// Starts publishing the CA, and panics if that completes within `seconds`.
async fn assert_not_published(
    seconds: u64,
    handle: &mut PublisherHandle,
    authority: &CertificateDer<'static>,
) {
    let limit = Duration::from_secs(seconds);
    let published = tokio::time::timeout(limit, handle.publish(vec![authority.clone()]));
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
    with_publisher(|harness, mut handle, _| async move {
        let a = harness.replica_ca("a", 600);
        let b = harness.replica_ca("b", 600);
        let previous = harness.replica_ca("a", 500);
        let expired = harness.replica_ca("b", -1);
        let gone = harness.replica_ca("gone", 600);
        let company = ca_certificate("Company CA", 1_000_000_000);
        harness.set_bundles(&[&b, &previous, &company, &gone, &expired]);

        publish_within(1, &mut handle, &[&a]).await;

        for webhook in 0..2 {
            let bundle = harness.bundle(webhook);
            assert_eq!(bundle[0], company);
            assert_eq!(
                sorted(bundle[1..].to_vec()),
                sorted(vec![a.clone(), b.clone()])
            );
        }

        let configuration = harness.api.get(CONFIGURATION_PATH).unwrap();
        let client = &configuration["webhooks"][1]["clientConfig"];
        assert_eq!(client["service"]["name"], "pawl-webhook", "{client}");

        let calls = harness.api.take_calls();
        let writes: Vec<_> = calls
            .iter()
            .filter(|call| call.method != Method::GET)
            .collect();
        assert_eq!(writes.len(), 1);
        assert!(writes[0].body["metadata"]["resourceVersion"].is_string());

        let is_pod_list = |path: &str| path.ends_with("/pods");
        assert!(calls.iter().any(|call| is_pod_list(&call.path)));

        // The bundle is now complete, so no further write may follow.
        harness.sleep_secs(500).await;
        assert_eq!(harness.api.take_writes().len(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_single_replica_does_not_list_pods() {
    with_publisher(|harness, mut handle, _| async move {
        let a = harness.replica_ca("a", 600);
        publish_within(1, &mut handle, &[&a]).await;
        harness.sleep_secs(3_600).await;

        let calls = harness.api.take_calls();
        assert!(calls.iter().all(|call| !call.path.contains("/pods")));
        assert_eq!(harness.bundle(0), [a]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cas_of_other_replicas_are_kept_if_pods_cannot_be_listed() {
    with_publisher(|harness, mut handle, _| async move {
        harness.api.reject_path_prefix("/api/v1/", 403);
        let a = harness.replica_ca("a", 600);
        let b = harness.replica_ca("b", 600);
        harness.set_bundles(&[&b]);

        publish_within(1, &mut handle, &[&a]).await;
        assert_eq!(sorted(harness.bundle(0)), sorted(vec![a, b]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_invalid_deletion_timestamp_does_not_fail_the_list_of_pods() {
    with_publisher(|harness, mut handle, _| async move {
        let pod = json!({"metadata": {"deletionTimestamp": "-0019-03-04T05:06:07Z"}});
        harness
            .api
            .put("/api/v1/namespaces/pawl-system/pods/other", pod);
        let a = harness.replica_ca("a", 600);
        let b = harness.replica_ca("b", 600);
        harness.api.delete("/api/v1/namespaces/pawl-system/pods/b");
        harness.set_bundles(&[&b]);

        publish_within(1, &mut handle, &[&a]).await;
        assert_eq!(harness.bundle(0), [a]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn publishing_succeeds_when_the_watch_shows_the_change() {
    with_publisher(|harness, mut handle, _| async move {
        let a = harness.replica_ca("a", 600);
        harness.sleep_secs(1).await;
        harness.api.pause_watches();

        assert_not_published(20, &mut handle, &a).await;
        assert_eq!(harness.bundle(0), std::slice::from_ref(&a));

        harness.api.resume_watches();
        publish_within(1, &mut handle, &[&a]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_of_replicas_do_not_overwrite_each_other() {
    with_publisher(|harness, mut handle, readiness| async move {
        let a = harness.replica_ca("a", 600);
        let b = harness.replica_ca("b", 600);
        harness.sleep_secs(1).await;
        harness
            .api
            .race_next_write(CONFIGURATION_PATH, webhook_configuration([&[&b], &[&b]]));

        publish_within(1, &mut handle, &[&a]).await;

        assert_eq!(sorted(harness.bundle(0)), sorted(vec![a, b]));
        let codes: Vec<_> = harness
            .api
            .take_writes()
            .iter()
            .map(|call| call.code)
            .collect();
        assert_eq!(codes, [409, 200]);
        assert!(!concerns(&readiness).contains("failed to publish"));
    })
    .await;
}

/// The watch is paused, so the publisher learns of the other write only through the conflict.
#[tokio::test(start_paused = true)]
async fn a_conflict_is_not_reported_as_a_concern() {
    with_publisher(|harness, mut handle, readiness| async move {
        let a = harness.replica_ca("a", 600);
        harness.sleep_secs(1).await;
        harness.api.pause_watches();
        harness
            .api
            .race_next_write(CONFIGURATION_PATH, webhook_configuration([&[], &[]]));

        assert_not_published(20, &mut handle, &a).await;
        assert!(!concerns(&readiness).contains("failed to publish"));
        assert_eq!(harness.api.take_writes().len(), 1);

        harness.api.resume_watches();
        publish_within(1, &mut handle, &[&a]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_ca_that_others_remove_is_restored_at_once() {
    with_publisher(|harness, mut handle, _| async move {
        let a = harness.replica_ca("a", 9_000);
        let company = ca_certificate("Company CA", 4_000_000_000);
        publish_within(1, &mut handle, &[&a]).await;

        for bundles in [[&[] as &[_], &[]], [&[&a], &[]], [&[&company], &[&company]]] {
            harness
                .api
                .put(CONFIGURATION_PATH, webhook_configuration(bundles));
            harness.sleep_secs(1).await;
            for webhook in 0..2 {
                assert_eq!(harness.bundle(webhook).last(), Some(&a));
            }
        }

        assert_eq!(harness.bundle(0), [company, a]);
        assert_eq!(
            harness.api.take_writes().len(),
            4,
            "the first write and three repairs"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn missing_pods_and_expired_cas_are_removed_at_the_next_check() {
    with_publisher(|harness, mut handle, _| async move {
        let a = harness.replica_ca("a", 9_000);
        let b = harness.replica_ca("b", 9_000);
        let expired = harness.replica_ca("b", 60);
        harness.set_bundles(&[&b, &expired]);
        publish_within(1, &mut handle, &[&a]).await;
        assert_eq!(harness.bundle(0).len(), 3);

        // Sleep for just over the check interval.
        harness.sleep_secs(601).await;
        assert_eq!(sorted(harness.bundle(0)), sorted(vec![a.clone(), b]));

        harness.api.delete("/api/v1/namespaces/pawl-system/pods/b");
        harness.sleep_secs(601).await;
        assert_eq!(harness.bundle(0), [a]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_new_ca_is_published_at_once() {
    with_publisher(|harness, mut handle, _| async move {
        let current = harness.replica_ca("a", 600);
        let next = harness.replica_ca("a", 900);

        publish_within(1, &mut handle, &[&current]).await;

        publish_within(1, &mut handle, &[&current, &next]).await;
        assert_eq!(harness.bundle(1).len(), 2);

        publish_within(1, &mut handle, &[&next]).await;
        assert_eq!(harness.bundle(1), [next]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_is_reported_and_retried_with_backoff() {
    with_publisher(|harness, mut handle, readiness| async move {
        let a = harness.replica_ca("a", 9_000);
        harness.sleep_secs(1).await;
        // The watch has another path, and keeps working.
        harness.api.reject_path_prefix(CONFIGURATION_PATH, 403);

        assert_not_published(120, &mut handle, &a).await;
        assert!(concerns(&readiness).contains("failed to publish the CA: "));
        let attempts = harness.api.take_writes().len();
        assert!((5..=60).contains(&attempts), "{attempts} tries");

        harness.api.accept_all_paths();
        publish_within(31, &mut handle, &[&a]).await;
        assert!(!concerns(&readiness).contains("failed to publish"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn publishing_waits_for_an_api_server_that_starts_later() {
    with_publisher(|harness, mut handle, readiness| async move {
        let a = harness.replica_ca("a", 9_000);
        harness.api.set_behavior(ApiBehavior::Rejects(500));
        assert_not_published(120, &mut handle, &a).await;
        assert!(concerns(&readiness).contains("failed to watch"));

        harness.api.set_behavior(ApiBehavior::Normal);
        publish_within(60, &mut handle, &[&a]).await;
        assert!(!concerns(&readiness).contains("failed to watch"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn publishing_waits_for_a_missing_configuration() {
    with_publisher(|harness, mut handle, readiness| async move {
        let a = harness.replica_ca("a", 9_000);
        harness.api.delete(CONFIGURATION_PATH);
        assert_not_published(60, &mut handle, &a).await;
        assert!(concerns(&readiness).contains("does not exist or has no webhook"));

        harness.api.put(CONFIGURATION_PATH, json!({"webhooks": []}));
        assert_not_published(60, &mut handle, &a).await;

        harness.set_bundles(&[]);
        publish_within(1, &mut handle, &[&a]).await;
        assert!(!concerns(&readiness).contains("does not exist or has no webhook"));
    })
    .await;
}

#[test]
fn backoff_stays_within_its_bounds() {
    for failures in 0..40 {
        let pause = backoff(failures);
        assert!((MIN_BACKOFF..=MAX_BACKOFF).contains(&pause), "{pause:?}");
    }
}
