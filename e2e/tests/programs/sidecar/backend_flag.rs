//! Tests of `--backend` with a server that requires a password.

use pawl_fixtures::sidecar::{
    PASSWORD_START, TestSidecar, URL_WITH_PASSWORD, policy_dir_argument, raw::RawConnection,
    sidecar_command,
};

use super::protected_redis::ProtectedRedis;

#[test]
fn a_prefix_or_a_name_joins_the_locks_of_a_policy_file() {
    let redis = ProtectedRedis::start();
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
fn a_rejected_password_is_explained_by_its_invisible_character() {
    let redis = ProtectedRedis::start();
    let secrets = tempfile::tempdir().unwrap();
    std::fs::create_dir(secrets.path().join("default")).unwrap();
    std::fs::write(secrets.path().join("default/password"), "hunter/2 \n").unwrap();
    let sidecar = TestSidecar::start_without_files(|command| {
        command.args(["--backend", &redis.url(), "--secrets"]);
        command.arg(secrets.path());
        command.args(["--set", "backend.redis.credentialsSecretRef.name=redis"]);
    });

    let expected = "Redis rejected the username or password; the password ends with a space";
    sidecar.wait_for_log(expected);
    let refusal = sidecar.call("POST", "/v1/locks/default/job", "");
    assert!(refusal.body.contains(expected), "{refusal:?}");
    assert!(!refusal.body.contains(PASSWORD_START), "{refusal:?}");
}

#[test]
fn a_wrong_password_appears_in_no_output() {
    let redis = ProtectedRedis::start();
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
    for text in responses.into_iter().chain(sidecar.stop_and_read_log()) {
        assert!(!text.contains(PASSWORD_START), "{text}");
    }
}
