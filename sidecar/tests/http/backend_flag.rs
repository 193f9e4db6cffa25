//! Tests of `--backend` and `--set`, which define a policy without a file.

use pawl_fixtures::sidecar::{
    FREE_PORTS, PASSWORD_START, TestSidecar, URL_WITH_PASSWORD, sidecar_command,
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
