//! Tests that sidecars which live for only seconds delete unused Leases.

use std::{ffi::OsString, sync::Arc, time::Duration};

use kube::ResourceExt as _;
use pawl_backends::kubernetes::Kubernetes;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, assert_extended, wait_for},
    sidecar::SidecarProcess,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::fixture::{MIN_TTL, TestNamespace, attempt, shared_server};

const HOUR_MS: i64 = 3_600_000;

/// Makes every record an hour older, and moves its token a day ahead of the clock, so that only the
/// floor can keep tokens increasing. Returns the highest token.
async fn age_records(namespace: &TestNamespace<'_>) -> u64 {
    let mut highest = 0;
    for lease in namespace.list_leases().await {
        let mut record: Value =
            serde_json::from_str(&lease.annotations()["pawl.dev/record"]).unwrap();
        record["writtenMs"] = (record["writtenMs"].as_i64().unwrap() - HOUR_MS).into();
        if let Some(token) = record["token"].as_i64() {
            record["token"] = (token + 24 * HOUR_MS).into();
            highest = highest.max(record["token"].as_u64().unwrap());
        }

        let patch = json!({"metadata": {"annotations": {"pawl.dev/record": record.to_string()}}});
        namespace.patch_named_lease(&lease.name_any(), patch).await;
    }
    highest
}

/// Starts a sidecar process with the policy that [`TestNamespace::config`] describes.
async fn start_job(namespace: &TestNamespace<'_>, policies: &TempDir) -> SidecarProcess {
    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1",
        "kind": "LockPolicy",
        "metadata": {"name": "jobs", "namespace": namespace.account.namespace()},
        "spec": {"backend": {"kubernetes": {}}},
    });
    std::fs::write(policies.path().join("jobs.json"), policy.to_string()).unwrap();

    let server = namespace.server;
    let kubeconfig = OsString::from(server.kubeconfig_at(&namespace.account, &server.url()));
    SidecarProcess::start_with_policy_dir(&[("KUBECONFIG", kubeconfig)], "job", policies.path())
        .await
}

#[tokio::test]
async fn a_new_sidecar_deletes_what_earlier_jobs_left_within_seconds() {
    const JOBS: usize = 18;
    let namespace = TestNamespace::new(shared_server()).await;
    // These backends have no background task, so they never sweep.
    let open = || BackendHandle::new(Arc::new(Kubernetes::open(namespace.config())));
    let attempt_for = |job: usize| attempt(MIN_TTL).with_key(&format!("job/{job}"));

    for job in 0..JOBS {
        let sidecar = open();
        let hold = attempt_for(job);
        let token = sidecar.expect_granted(&hold).await.token;
        assert_extended(sidecar.renew(&hold, token).await);
        sidecar.expect_released(&hold, token).await;
    }
    assert_eq!(namespace.list_leases().await.len(), 2 * JOBS);
    let highest = age_records(&namespace).await;

    // This sidecar reads the floor before the sweep raises it.
    let bystander = open();
    bystander.backend.check().await.unwrap();

    let policies = TempDir::new().unwrap();
    let _job = start_job(&namespace, &policies).await;
    wait_for("the unused Leases to be deleted")
        .within(Duration::from_secs(20))
        .every(Duration::from_millis(200))
        .until_ok(async || {
            let leases = namespace.list_leases().await;
            let names: Vec<_> = leases.iter().map(kube::ResourceExt::name_any).collect();
            let is_clean = names == ["pawl.jobs.floor", "pawl.jobs.sweep"];
            is_clean.then_some(()).ok_or(names)
        })
        .await;

    let token = bystander.expect_granted(&attempt_for(JOBS - 1)).await.token;
    assert!(token.millis() > highest, "{token} after {highest}");
}
