//! A policy that cannot be loaded is reported as not ready (503), unlike one that does not exist
//! (404).

use std::{fs, path::PathBuf};

use pawl_fixtures::{sidecar::TestSidecar, wait::wait_until};

const INVALID_POLICY: &str = "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {name: wrong}\nspec: {backend: {memory: {}}, lease: {ttl: 1d}}\n";

fn policy_dir(sidecar: &TestSidecar) -> PathBuf {
    sidecar.temp_dir.path().join("policies")
}

#[test]
fn invalid_policy_is_503_with_the_reason() {
    let sidecar = TestSidecar::start_with(&[], |_| ());
    let directory = policy_dir(&sidecar);
    fs::write(directory.join("w.yaml"), INVALID_POLICY).unwrap();
    fs::write(directory.join("syntax.yaml"), "[").unwrap();
    wait_until("both files are rejected", || {
        let status = |path| sidecar.call("GET", path, "").status;
        status("/v1/locks/wrong") == 503 && status("/v1/locks/syntax") == 503
    });

    for (policy, expected) in [
        ("wrong", "w.yaml: invalid policy: spec.lease.ttl: "),
        ("syntax", "syntax.yaml: failed to parse the document"),
    ] {
        for (method, path) in [
            ("POST", format!("/v1/locks/{policy}/k")),
            ("GET", format!("/v1/locks/{policy}")),
        ] {
            let response = sidecar.call(method, &path, "");
            assert_eq!(
                (response.status, &*response.problem_code()),
                (503, "policy_not_ready")
            );
            assert!(response.header("retry-after").is_some());
            let body = response.json();
            assert_eq!(body["reason"], "Invalid");
            let detail = body["detail"].as_str().unwrap();
            assert!(detail.contains(expected), "{detail}");
        }
    }

    // `-` stands for the only policy, so it is ambiguous while there are two, even though both are
    // invalid.
    assert_eq!(sidecar.call("GET", "/v1/locks/-", "").status, 404);
    assert_eq!(sidecar.call("GET", "/v1/locks/other", "").status, 404);

    fs::remove_file(directory.join("syntax.yaml")).unwrap();
    wait_until("`-` refers to the remaining invalid policy", || {
        sidecar.call("GET", "/v1/locks/-", "").status == 503
    });
}

#[test]
fn unreadable_policy_directory_is_503_instead_of_404() {
    let sidecar = TestSidecar::start_with(&[], |_| ());
    assert_eq!(sidecar.call("GET", "/v1/locks/p", "").status, 404);

    fs::remove_dir(policy_dir(&sidecar)).unwrap();
    wait_until("the missing directory is noticed", || {
        sidecar.call("GET", "/v1/locks/p", "").status == 503
    });

    let response = sidecar.call("POST", "/v1/locks/p/k", "");
    assert_eq!(response.problem_code(), "policy_not_ready");
    let detail = response.json()["detail"].as_str().unwrap().to_owned();
    assert!(
        detail.contains("cannot read the policy directory"),
        "{detail}"
    );
    assert!(detail.contains(": No such file"), "{detail}");
}
