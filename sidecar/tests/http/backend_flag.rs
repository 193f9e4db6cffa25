//! Tests of `--backend` and `--set`, which define a policy without a file.

use crate::{
    raw::RawConnection,
    redis::{PASSWORD_START, TestRedis, URL_WITH_PASSWORD},
    sidecar::{FREE_PORTS, TestSidecar, policy_dir_argument, sidecar_command},
};

#[test]
fn a_prefix_or_a_name_joins_the_locks_of_a_policy_file() {
    let redis = TestRedis::start();
    let backend = format!(
        "backend: {{redis: {{url: '{}', credentialsSecretRef: {{name: redis}}}}}}\n",
        redis.url()
    );
    let with_prefix = format!("{backend}keys: {{prefix: shop}}");
    let holder = TestSidecar::start_with(&[("a", &with_prefix), ("b", &backend)], |command| {
        let secrets = policy_dir_argument(command).with_file_name("secrets");
        for policy in ["a", "b"] {
            std::fs::create_dir_all(secrets.join(policy)).unwrap();
            std::fs::write(secrets.join(policy).join("password"), "hunter/2").unwrap();
        }
        command.arg("--secrets").arg(secrets);
    });
    holder.acquire("a/job", "");
    holder.acquire("b/job", "");

    for (assignment, status) in [
        ("keys.prefix=shop", 423),
        ("metadata.name=b", 423),
        ("lease.ttl=30s", 200),
    ] {
        let sidecar = TestSidecar::start_without_files(|command| {
            command.env("PAWL_BACKEND", URL_WITH_PASSWORD);
            command.args(redis.flags()).args(["--set", assignment]);
        });
        let response = sidecar.call("POST", "/v1/locks/-/job", "");
        assert_eq!(response.status, status, "{assignment}: {response:?}");
    }
}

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
    assert!(error.contains("variable PAWL_BACKEND instead"), "{error}");
    assert!(!error.contains(PASSWORD_START), "{error}");
}

#[test]
fn a_wrong_password_appears_in_no_output() {
    let redis = TestRedis::start();
    let url = URL_WITH_PASSWORD.replace('@', "-wrong@");
    let mut sidecar = TestSidecar::start_without_files(|command| {
        command.env("PAWL_BACKEND", &url).args(redis.flags());
        command.args(["--log-level", "trace"]);
    });

    let refusal = sidecar.call("POST", "/v1/locks/default/job", "");
    assert_eq!(refusal.problem_code(), "backend_config");
    let admin = |path| {
        RawConnection::connect(sidecar.admin)
            .call("GET", path, "")
            .body
    };
    let help = sidecar_command()
        .env("PAWL_BACKEND", &url)
        .arg("--help")
        .output();
    let help = String::from_utf8(help.unwrap().stdout).unwrap();

    let responses = [refusal.body, admin("/status"), admin("/metrics"), help];
    for text in responses.into_iter().chain(sidecar.kill_and_read_log()) {
        assert!(!text.contains(PASSWORD_START), "{text}");
    }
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
