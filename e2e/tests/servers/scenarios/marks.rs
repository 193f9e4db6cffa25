//! Full marks that the sidecars of two versions share (invariant: Neighbouring versions work
//! together). Without `PAWL_OTHER_CHECKOUT`, both have this version.

use std::fs;

use pawl_e2e::sidecar::{
    POLICY_NAME, SidecarProcess,
    requests::{call, retry_until_status},
};
use pawl_lock::mark::MAX_OCCURRENCES;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::shared_servers::{environment, spec};

/// Writes a policy directory for a sidecar of either version.
pub(crate) fn policy_dir(spec: &Value) -> TempDir {
    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1",
        "kind": "LockPolicy",
        "metadata": {"name": POLICY_NAME, "namespace": "e2e"},
        "spec": spec,
    });
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("policy.json"), policy.to_string()).unwrap();
    directory
}

/// Starts the run in `body` once the backend grants it, and marks it as done.
async fn succeed(sidecar: &SidecarProcess, job: &str, body: &Value) {
    let grant = retry_until_status(sidecar, ("POST", job, &body.to_string()), 200).await;

    let id = grant.body["leaseId"].as_str().unwrap();
    let response = call(sidecar, "DELETE", &format!("/v1/leases/{id}?done=true"), "").await;
    assert_eq!(response.status, 204, "{response:?}");
}

/// The other version finds every run of a full mark, forgets one, and adds one.
pub(crate) async fn another_version_reads_and_writes_a_full_mark(backend: &str) {
    let policies = policy_dir(&spec(backend));
    let environment = environment(backend).await;
    let (this, other) = tokio::join!(
        SidecarProcess::start_with_policy_dir(&environment, "this", policies.path()),
        SidecarProcess::start_other_version(&environment, "other", policies.path()),
    );
    let job = format!("/v1/once/{POLICY_NAME}/{backend}/full-mark");
    let run = |number: usize| json!({"occurrence": number.to_string()});
    let lookup = |name: &str| format!("{job}?occurrence={name}");
    let is_done = async |name: &str| {
        let response = retry_until_status(&this, ("GET", &lookup(name), ""), 200).await;
        response.body["done"].as_bool().unwrap()
    };

    for number in 0..MAX_OCCURRENCES {
        succeed(&this, &job, &run(number)).await;
    }
    let next = run(MAX_OCCURRENCES).to_string();
    let refusal = retry_until_status(&this, ("POST", &job, &next), 422).await;
    assert_eq!(refusal.body["code"], "too_many_occurrences");

    for number in [0, 1, MAX_OCCURRENCES - 1] {
        retry_until_status(&other, ("POST", &job, &run(number).to_string()), 409).await;
    }

    // Neither a lock nor forgetting one run costs the others.
    let forgotten = retry_until_status(&other, ("DELETE", &lookup("1"), ""), 200).await;
    assert_eq!(forgotten.body["forgotten"], 1);
    assert!(is_done("0").await && !is_done("1").await);

    succeed(&this, &job, &run(1)).await;
    succeed(&other, &job, &json!({"occurrence": "other", "keep": "1h"})).await;
    for name in ["other", "1", "2"] {
        assert!(is_done(name).await, "{name}");
    }
    succeed(&this, &job, &run(MAX_OCCURRENCES)).await;
}
