//! Tests of the Lease objects: what people see in them, and the effects of manual changes.

use std::time::Duration;

use pawl_lock::{
    Backend as _, FencingToken,
    backend::{
        AcquireRequest, BackendEvent, CallOutcome, ErrorCategory, QueueEntry, RenewResponse,
    },
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::backends::kubernetes::bench::{Bench, PATIENCE, SHORT, Sidecar, attempt, shared};

/// `kubectl get leases` shows the holder, and none for a free key.
#[tokio::test]
async fn a_lease_can_be_read() {
    let bench = Bench::new(shared()).await;
    let a = bench.sidecar();
    let hold = attempt(Duration::from_millis(7_500));
    let token = a.take(&hold).await;
    let lease = bench.lease().await;
    let name = lease.metadata.name.clone().unwrap();
    assert!(name.starts_with("pawl.jobs.report-daily-"), "{name}");
    let record = bench.record().await;
    assert_eq!(record["key"], "report/daily");
    assert_eq!(record["token"], token.get());
    assert_eq!(lease.metadata.labels.unwrap()["pawl.dev/policy"], "jobs");
    let spec = lease.spec.unwrap();
    let holder = spec.holder_identity.unwrap();
    assert_eq!(holder, "worker-1");
    assert_eq!(spec.lease_duration_seconds, Some(8), "the ttl, rounded up");
    assert!(spec.acquire_time.is_some() && spec.renew_time.is_some());
    a.release(&hold, token).await;
    let spec = bench.lease().await.spec.unwrap();
    assert_eq!(spec.holder_identity, None);
}

/// Tokens increase after the object was deleted, even if the next sidecar's clock has not advanced.
#[tokio::test]
async fn tokens_increase_after_a_deletion() {
    let bench = Bench::new(shared()).await;
    let mut last = 0;
    for _ in 0..5 {
        let sidecar = bench.sidecar();
        let hold = attempt(SHORT);
        let token = sidecar.take(&hold).await;
        assert!(token.get() > last, "{token} after {last}");
        last = token.get();
        sidecar.release(&hold, token).await;
        bench.delete().await;
    }
}

/// A holder whose object is deleted is notified at once, and by its renewal.
#[tokio::test]
async fn deletion_ends_a_hold() {
    let bench = Bench::new(shared()).await;
    let mut a = bench.sidecar();
    let hold = attempt(Duration::from_mins(1));
    let token = a.take(&hold).await;
    // The event shows that the watch has begun.
    let place = Some(QueueEntry {
        age: Duration::ZERO,
        ttl: PATIENCE,
        sequence: 0,
    });
    bench
        .sidecar()
        .refused(&AcquireRequest {
            queue_entry: place,
            ..attempt(SHORT)
        })
        .await;
    a.wait_for(|event| matches!(event, BackendEvent::Wanted { .. }))
        .await;
    bench.delete().await;
    a.wait_for(|event| matches!(event, BackendEvent::SessionLost { .. }))
        .await;
    assert_eq!(a.renew(&hold, token).await, RenewResponse::NotOwner);
    let b = bench.sidecar();
    assert!(b.take(&attempt(SHORT)).await > token);
}

/// An edited record causes an error and never a grant. After its deletion, locks work again.
#[tokio::test]
async fn an_edited_object_is_an_error() {
    let other =
        r#"{"format":1,"key":"report/weekly","revision":1,"writtenMs":1,"token":1,"claims":[]}"#;
    let edits = [
        (json!("not JSON"), "not a record of Pawl"),
        // As the Lease of another program, or of a Pawl from before the lock record.
        (Value::Null, "not a record of Pawl"),
        (json!(other), "report/weekly"),
    ];
    let bench = Bench::new(shared()).await;
    for (value, name) in edits {
        let hold = attempt(SHORT);
        let a = bench.sidecar();
        let token = a.take(&hold).await;
        bench
            .edit(json!({"metadata": {"annotations": {"pawl.dev/record": value}}}))
            .await;
        for sidecar in [&bench.sidecar(), &a] {
            let error = sidecar.backend.acquire(&attempt(SHORT)).await.unwrap_err();
            let seen = (error.category(), error.outcome());
            assert_eq!(
                seen,
                (ErrorCategory::Config, CallOutcome::NotApplied),
                "{name} {value}"
            );
            assert!(error.to_string().contains(name), "{error}");
            assert!(
                error.to_string().contains("kubectl delete lease -n team-"),
                "{error}"
            );
        }
        bench.delete().await;
        let next = attempt(SHORT);
        let after = a.take(&next).await;
        assert!(after > token);
        a.release(&next, after).await;
        bench.delete().await;
    }
}

/// Wall-clock times in the object do not end a hold, whether they are in the past or in the future.
#[tokio::test]
async fn written_times_are_not_trusted() {
    for time in ["1999-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z"] {
        let bench = Bench::new(shared()).await;
        let (a, b) = (bench.sidecar(), bench.sidecar());
        let hold = attempt(SHORT);
        let taken = Instant::now();
        a.take(&hold).await;
        bench
            .edit(json!({"spec": {"renewTime": time, "acquireTime": time}}))
            .await;
        b.refused(&attempt(SHORT)).await;
        b.take_in_the_end(&attempt(SHORT)).await;
        assert!(taken.elapsed() >= SHORT, "{:?}", taken.elapsed());
    }
}

/// Unused objects are deleted. Those that are held, fenced or were used recently remain.
#[tokio::test]
async fn unused_objects_are_swept() {
    let bench = Bench::new(shared()).await;
    let mut config = bench.config();
    config.unused_after = Duration::from_secs(2);
    let a = Sidecar::new(config);
    let key = |name: &str| pawl_lock::Key::try_new(name).unwrap();
    let of = |name| AcquireRequest {
        key: key(name),
        ..attempt(Duration::from_secs(6))
    };
    let (held, free) = (of("held"), of("free"));
    let holding = a.take(&held).await;
    let token = a.take(&free).await;
    a.release(&free, token).await;
    a.backend
        .fence(&key("fenced"), FencingToken::MIN)
        .await
        .unwrap();
    let names = || async {
        let all = bench
            .leases
            .list(&kube::api::ListParams::default())
            .await
            .unwrap()
            .items;
        let keys = all.iter().filter_map(|lease| {
            lease
                .metadata
                .annotations
                .as_ref()?
                .get("pawl.dev/record")
                .and_then(|record| {
                    Some(
                        serde_json::from_str::<Value>(record).ok()?["key"]
                            .as_str()?
                            .to_owned(),
                    )
                })
        });
        let mut keys: Vec<_> = keys.collect();
        keys.sort();
        keys
    };
    let start = Instant::now();
    while names().await.contains(&"free".to_owned()) {
        assert!(start.elapsed() < PATIENCE * 2, "it is never swept");
        assert!(matches!(
            a.renew(&held, holding).await,
            RenewResponse::Extended { .. }
        ));
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(names().await, ["fenced", "held"]);
    let next = of("free");
    assert!(a.take(&next).await > token, "tokens climb over a sweep");
}
