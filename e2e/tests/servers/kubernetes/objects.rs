//! Tests of the Lease objects: what users see in them, and the effects of manual changes.

use std::time::Duration;

use pawl_e2e::harness::{AcquireRequestExt as _, TIMEOUT, assert_extended, done_request, wait_for};
use pawl_lock::backend::{BackendEvent, CallOutcome, ErrorCategory, RenewResponse};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::fixture::{MIN_TTL, TestNamespace, attempt, shared_server, spawn_backend};

/// `kubectl get leases` shows the holder, and none for a free key.
#[tokio::test]
async fn a_lease_object_shows_its_holder() {
    let namespace = TestNamespace::new(shared_server()).await;
    let a = namespace.spawn_backend();
    let hold = attempt(Duration::from_millis(7_500));
    let token = a.expect_granted(&hold).await.token;

    let lease = namespace.lease().await;
    let name = lease.metadata.name.clone().unwrap();
    assert!(name.starts_with("pawl.jobs.report-daily-"), "{name}");
    let record = namespace.record().await;
    assert_eq!(record["key"], "report/daily");
    assert_eq!(record["token"], token.millis());
    assert_eq!(lease.metadata.labels.unwrap()["pawl.dev/policy"], "jobs");

    let spec = lease.spec.unwrap();
    let holder = spec.holder_identity.unwrap();
    assert_eq!(holder, "worker-1");
    assert_eq!(spec.lease_duration_seconds, Some(8), "the ttl, rounded up");
    assert!(spec.acquire_time.is_some() && spec.renew_time.is_some());

    a.release(&hold, token).await;
    let spec = namespace.lease().await.spec.unwrap();
    assert_eq!(spec.holder_identity, None);
}

/// Tokens increase after the object was deleted, even if the next sidecar's clock has not advanced.
#[tokio::test]
async fn tokens_increase_after_a_deletion() {
    let namespace = TestNamespace::new(shared_server()).await;
    let mut last = 0;
    for _ in 0..5 {
        let sidecar = namespace.spawn_backend();
        let hold = attempt(MIN_TTL);
        let token = sidecar.expect_granted(&hold).await.token;
        assert!(token.millis() > last, "{token} after {last}");
        last = token.millis();
        sidecar.release(&hold, token).await;
        namespace.delete_lease().await;
    }
}

/// When the object of a hold is deleted, the holder is notified immediately, and its next renewal
/// fails.
#[tokio::test]
async fn deletion_ends_a_hold() {
    let namespace = TestNamespace::new(shared_server()).await;
    let a = namespace.spawn_backend();
    let hold = attempt(Duration::from_mins(1));
    let token = a.expect_granted(&hold).await.token;

    // The `Wanted` event proves that the holder's watch has started.
    namespace
        .spawn_backend()
        .expect_busy(&attempt(MIN_TTL).queued_with_ttl(TIMEOUT))
        .await;
    a.expect_event(|event| matches!(event, BackendEvent::Wanted { .. }))
        .await;

    a.clear_events();
    namespace.delete_lease().await;
    a.expect_event(|event| matches!(event, BackendEvent::SessionLost { .. }))
        .await;
    assert_eq!(a.renew(&hold, token).await, RenewResponse::NotOwner);

    let b = namespace.spawn_backend();
    assert!(b.expect_granted(&attempt(MIN_TTL)).await.token > token);
}

/// An edited record causes an error, never a grant. Once the object is deleted, locking works
/// again.
#[tokio::test]
async fn an_edited_object_is_an_error() {
    let other_keys_record =
        r#"{"format":1,"key":"report/weekly","revision":1,"writtenMs":1,"token":1,"claims":[]}"#;
    let edits = [
        (json!("not JSON"), "cannot parse it"),
        // A Lease of another program has no record.
        (Value::Null, "cannot parse it"),
        (json!(other_keys_record), "report/weekly"),
    ];

    let namespace = TestNamespace::new(shared_server()).await;
    for (value, expected) in edits {
        let hold = attempt(MIN_TTL);
        let a = namespace.spawn_backend();
        let token = a.expect_granted(&hold).await.token;

        namespace
            .patch_lease(json!({"metadata": {"annotations": {"pawl.dev/record": value}}}))
            .await;

        for sidecar in [&namespace.spawn_backend(), &a] {
            let error = sidecar.expect_error(&attempt(MIN_TTL)).await;
            let kind = (error.category(), error.outcome());
            assert_eq!(
                kind,
                (ErrorCategory::Config, CallOutcome::NotApplied),
                "{expected} {value}"
            );
            assert!(error.to_string().contains(expected), "{error}");
            assert!(error.to_string().contains("the Lease team-"), "{error}");
        }

        namespace.delete_lease().await;
        let next = attempt(MIN_TTL);
        let next_token = a.expect_granted(&next).await.token;
        assert!(next_token > token);
        a.release(&next, next_token).await;
        namespace.delete_lease().await;
    }
}

/// The wall-clock times in the object do not affect when a hold expires, whether they are in the
/// past or in the future.
#[tokio::test]
async fn times_in_the_object_are_not_trusted() {
    for time in ["1999-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z"] {
        let namespace = TestNamespace::new(shared_server()).await;
        let a = namespace.spawn_backend();
        let b = namespace.spawn_backend();
        let hold = attempt(MIN_TTL);
        let requested_at = Instant::now();
        a.expect_granted(&hold).await;

        namespace
            .patch_lease(json!({"spec": {"renewTime": time, "acquireTime": time}}))
            .await;

        b.expect_busy(&attempt(MIN_TTL)).await;
        b.acquire_until_granted(&attempt(MIN_TTL)).await;
        assert!(
            requested_at.elapsed() >= MIN_TTL,
            "{:?}",
            requested_at.elapsed()
        );
    }
}

/// Unused objects are deleted. The objects of held or marked keys remain.
#[tokio::test]
async fn unused_objects_are_swept() {
    let namespace = TestNamespace::new(shared_server()).await;
    let mut config = namespace.config();
    config.unused_after = Duration::from_secs(2);
    let a = spawn_backend(config);

    let held = attempt(Duration::from_secs(6)).with_key("held");
    let free = attempt(Duration::from_secs(6)).with_key("free");
    let held_token = a.expect_granted(&held).await.token;
    let token = a.expect_granted(&free).await.token;
    a.release(&free, token).await;

    let marked = attempt(Duration::from_secs(6)).with_key("marked");
    let marked_token = a.expect_granted(&marked).await.token;
    let done = done_request(&marked, marked_token, "monday", Duration::from_hours(1));
    a.expect_applied(&done).await;
    a.release(&marked, marked_token).await;

    wait_for("the unused object to be swept")
        .within(TIMEOUT * 2)
        .every(Duration::from_secs(1))
        .until(async || {
            let is_swept = !stored_keys(&namespace).await.contains(&"free".to_owned());
            if !is_swept {
                assert_extended(a.renew(&held, held_token).await);
            }
            is_swept
        })
        .await;

    assert_eq!(stored_keys(&namespace).await, ["held", "marked"]);
    let next = attempt(Duration::from_secs(6)).with_key("free");
    assert!(
        a.expect_granted(&next).await.token > token,
        "the token did not increase across the sweep"
    );
}

/// Returns the keys that have a lock record in the namespace, in sorted order.
async fn stored_keys(namespace: &TestNamespace<'_>) -> Vec<String> {
    let leases = namespace.list_leases().await;
    let mut keys: Vec<_> = leases
        .iter()
        .filter_map(|lease| {
            let record = lease
                .metadata
                .annotations
                .as_ref()?
                .get("pawl.dev/record")?;
            let record: Value = serde_json::from_str(record).ok()?;
            Some(record["key"].as_str()?.to_owned())
        })
        .collect();
    keys.sort();
    keys
}
