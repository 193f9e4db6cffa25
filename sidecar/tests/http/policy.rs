//! A policy that cannot be loaded is reported as not ready (503), unlike one that does not exist
//! (404).

use std::{fs, path::PathBuf};

use crate::sidecar::Sidecar;

const WRONG: &str = "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {name: wrong}\nspec: {backend: {memory: {}}, lease: {ttl: 1d}}\n";

fn policies(sidecar: &Sidecar) -> PathBuf {
    sidecar.folder.path().join("policies")
}

#[test]
fn a_policy_whose_file_is_refused_is_503_with_the_reason() {
    let sidecar = Sidecar::with(&[], |_| ());
    let directory = policies(&sidecar);
    fs::write(directory.join("w.yaml"), WRONG).unwrap();
    fs::write(directory.join("syntax.yaml"), "[").unwrap();
    sidecar.eventually("both files are rejected", |sidecar| {
        let status = |path| sidecar.call("GET", path, "").status;
        status("/v1/locks/wrong") == 503 && status("/v1/locks/syntax") == 503
    });

    for (policy, expected) in [
        ("wrong", "w.yaml: the policy is refused: spec.lease.ttl: "),
        ("syntax", "syntax.yaml: the document cannot be read"),
    ] {
        for (method, path) in [
            ("POST", format!("/v1/locks/{policy}/k")),
            ("GET", format!("/v1/locks/{policy}")),
        ] {
            let answer = sidecar.call(method, &path, "");
            assert_eq!((answer.status, &*answer.code()), (503, "policy_not_ready"));
            assert!(answer.header("retry-after").is_some());
            let body = answer.json();
            assert_eq!(body["reason"], "Invalid");
            let detail = body["detail"].as_str().unwrap();
            assert!(detail.contains(expected), "{detail}");
        }
    }

    // `-` is ambiguous while there are two policies, even though both are invalid.
    assert_eq!(sidecar.call("GET", "/v1/locks/-", "").status, 404);
    assert_eq!(sidecar.call("GET", "/v1/locks/other", "").status, 404);

    fs::remove_file(directory.join("syntax.yaml")).unwrap();
    sidecar.eventually("`-` refers to the remaining invalid policy", |sidecar| {
        sidecar.call("GET", "/v1/locks/-", "").status == 503
    });
}

#[test]
fn while_the_directory_cannot_be_read_no_policy_is_unknown() {
    let sidecar = Sidecar::with(&[], |_| ());
    assert_eq!(sidecar.call("GET", "/v1/locks/p", "").status, 404);

    fs::remove_dir(policies(&sidecar)).unwrap();
    sidecar.eventually("the missing directory is noticed", |sidecar| {
        sidecar.call("GET", "/v1/locks/p", "").status == 503
    });

    let answer = sidecar.call("POST", "/v1/locks/p/k", "");
    assert_eq!(answer.code(), "policy_not_ready");
    let detail = answer.json()["detail"].as_str().unwrap().to_owned();
    assert!(detail.contains("cannot be read: No such file"), "{detail}");
}
