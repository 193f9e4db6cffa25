//! Tests of `--backend` and `--set`, which define a policy without a file.

use std::{
    iter,
    process::{Command, Stdio},
};

use pawl_fixtures::sidecar::{
    FREE_PORTS, PASSWORD_START, TEST_TIMEOUT, TestSidecar, URL_WITH_PASSWORD, sidecar_command,
    spawn_line_reader,
};

#[test]
fn the_variable_sets_one_field_per_line() {
    let sidecar = TestSidecar::start_without_files(|command| {
        command.args(["--backend", "memory"]);
        command.env("PAWL_SET", "metadata.name=jobs\nkeys.allow=[a, b]\n");
    });

    sidecar.acquire("jobs/a", "");
    let refusal = sidecar.call("POST", "/v1/locks/jobs/c", "");
    assert_eq!(refusal.problem_code(), "key_not_allowed");
}

#[test]
fn a_password_is_refused_in_an_argument_even_if_the_variable_has_it_too() {
    let output = sidecar_command()
        .env("PAWL_BACKEND", URL_WITH_PASSWORD)
        .args(["--backend", URL_WITH_PASSWORD])
        .output()
        .unwrap();

    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(64), "{error}");
    assert!(
        error.contains("PAWL_BACKEND environment variable instead"),
        "{error}"
    );
    assert!(!error.contains(PASSWORD_START), "{error}");
}

#[test]
fn a_backend_that_cannot_be_opened_ends_the_process() {
    let output = sidecar_command()
        .args(FREE_PORTS)
        .args(["--backend", "rediss://cache?tls.caSecretRef.name=ca"])
        .output()
        .unwrap();

    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("without --secrets DIR"), "{error}");
}

/// Nothing listens at these addresses.
#[test]
fn the_log_and_the_status_show_all_that_selects_the_location() {
    let kubeconfig = tempfile::NamedTempFile::new().unwrap();
    let config = "
        current-context: b
        contexts: [{name: a, context: {cluster: one}}, {name: b, context: {cluster: two}}]
        clusters:
        - {name: one, cluster: {server: 'http://127.0.0.1:2'}}
        - {name: two, cluster: {server: 'http://ann:secret@127.0.0.1:1/k8s/two'}}";
    std::fs::write(&kubeconfig, config).unwrap();

    for (url, fields, expected) in [
        (
            "redis://127.0.0.1:1/2",
            "metadata.name=jobs",
            "redis at redis://127.0.0.1:1/2, policy default/jobs",
        ),
        (
            "sentinel:main@127.0.0.1:1",
            "keys.prefix=shop\nbackend.redis.sentinel.database=2",
            "redis at the primary main of the Sentinels 127.0.0.1:1, database 2, keys.prefix shop",
        ),
        (
            "postgres://127.0.0.1:1/app",
            "keys.prefix=shop\nbackend.postgres.schema=locks",
            "postgres at postgres://127.0.0.1:1/app, schema locks, keys.prefix shop",
        ),
        (
            "kubernetes",
            "keys.prefix=shop\nmetadata.namespace=team",
            "the Kubernetes API server at 127.0.0.1:1/k8s/two, namespace team, keys.prefix shop",
        ),
    ] {
        let configure = |command: &mut Command| {
            command.args(["--backend", url]).env("PAWL_SET", fields);
            command.env("KUBECONFIG", kubeconfig.path());
        };

        let sidecar = TestSidecar::start_without_files(configure);
        let status = sidecar.call("GET", "/v1/status", "").json();
        assert_eq!(status["policies"][0]["server"], expected);

        let line = find_log_line(configure, "storing locks in");
        assert!(line.ends_with(expected), "{line}");
    }
}

/// Starts a sidecar, and returns the first line with this text. Unlike [`TestSidecar`], this also
/// sees the lines from before the API listens.
fn find_log_line(configure: impl FnOnce(&mut Command), text: &str) -> String {
    let mut command = sidecar_command();
    configure(command.args(FREE_PORTS).stderr(Stdio::piped()));
    let mut process = command.spawn().unwrap();

    let log = spawn_line_reader(process.stderr.take().unwrap());
    let line = iter::from_fn(|| log.recv_timeout(TEST_TIMEOUT).ok()).find(|it| it.contains(text));
    process.kill().unwrap();
    process.wait().unwrap();
    line.unwrap()
}
