//! Tests of the errors for secret files that are missing or unusable.

use std::{fs, net::TcpListener, process::Command};

/// Runs `--check --check-backends` on the policy `p` with this `backend`, and returns the report.
/// `files` are the policy's secret files. `ADDRESS` in the backend stands for a port that accepts
/// connections.
fn check(backend: &str, files: &[(&str, &str)], is_in_pod: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let backend = backend.replace("ADDRESS", &listener.local_addr().unwrap().to_string());

    let dir = tempfile::tempdir().unwrap();
    let policy = format!(
        "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {{name: p}}\nspec:\n  backend:\n    {backend}"
    );
    fs::write(dir.path().join("p.yaml"), policy).unwrap();
    fs::create_dir_all(dir.path().join("mount/p")).unwrap();
    for (name, content) in files {
        fs::write(dir.path().join("mount/p").join(name), content).unwrap();
    }

    let output = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"))
        .args(["--check", ".", "--check-backends", "--secrets", "mount"])
        .current_dir(dir.path())
        .env_clear()
        .envs(is_in_pod.then_some(("KUBERNETES_SERVICE_HOST", "10.0.0.1")))
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn every_backend_names_the_secret_and_the_key_of_a_missing_password() {
    let login = "credentialsSecretRef: {name: db, passwordKey: db-password}";
    for backend in [
        format!("redis: {{url: 'redis://ADDRESS', {login}}}"),
        format!("redis: {{sentinel: {{masterName: m, nodes: ['ADDRESS'], {login}}}}}"),
        format!("postgres: {{url: 'postgres://ADDRESS/app', {login}}}"),
        format!("zookeeper: {{servers: ['ADDRESS'], {login}}}"),
        format!("bucket: {{url: 's3://locks', {login}}}"),
    ] {
        let report = check(&backend, &[], true);
        let expected = "key db-password in Secret db is missing or empty, or the Secret \
                        does not exist";
        assert!(report.contains(expected), "{report}");
        assert!(report.contains("(SecretMissing)"), "{report}");
        assert!(!report.contains("mount/"), "{report}");
    }
}

#[test]
fn a_named_key_for_the_user_must_exist() {
    let backend =
        "redis: {url: 'redis://app@ADDRESS', credentialsSecretRef: {name: db, usernameKey: user}}";
    let report = check(backend, &[("password", "secret")], true);
    assert!(
        report.contains("key user in Secret db is missing"),
        "{report}"
    );
}

#[test]
fn an_unusable_authority_is_named_and_has_its_path_only_outside_a_pod() {
    let backend = "redis: {url: 'rediss://ADDRESS', tls: {caSecretRef: {name: ca, key: root.pem}}}";
    for (is_in_pod, expected) in [
        (true, "key root.pem in Secret ca contains no certificate"),
        (
            false,
            "key root.pem in Secret ca (the file mount/p/ca.crt) contains no certificate",
        ),
    ] {
        let report = check(backend, &[("ca.crt", "text")], is_in_pod);
        assert!(report.contains(expected), "{report}");
    }
}
