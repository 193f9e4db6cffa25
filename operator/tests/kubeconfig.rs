//! Tests that the operator's errors do not quote its kubeconfig (invariant: Confined secrets).

use std::{
    fs,
    process::{Command, Stdio},
};

use pawl_fixtures::{
    demo::ChildGuard,
    programs::require_built,
    secrets::{SECRET, assert_not_quoted, kubeconfig_that_fails_later, malformed_kubeconfigs},
    sidecar::{TEST_TIMEOUT, spawn_line_reader},
    wait::wait_for,
};

#[test]
fn an_unusable_kubeconfig_is_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();

    for (kubeconfig, cause) in malformed_kubeconfigs() {
        fs::write(&file, kubeconfig).unwrap();

        for arguments in [
            "check-webhook --namespace pawl",
            "--namespace pawl --pod-name operator --sidecar-image sidecar --log-level debug",
        ] {
            let output = Command::new(env!("CARGO_BIN_EXE_pawl-operator"))
                .args(arguments.split(' '))
                .env_clear()
                .env("KUBECONFIG", file.path())
                .output()
                .unwrap();

            let errors = String::from_utf8(output.stderr).unwrap();
            assert!(errors.contains(cause), "{errors}");
            assert_not_quoted(SECRET, &errors);
        }
    }
}

#[test]
fn a_watch_names_the_cause_of_a_failure_and_quotes_no_credential_plugin() {
    let dir = tempfile::tempdir().unwrap();
    let [file, trigger] = ["kubeconfig", "trigger"].map(|name| dir.path().join(name));
    // The socket does not listen, so connections to it are refused.
    let server = tokio::net::TcpSocket::new_v4().unwrap();
    server.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", server.local_addr().unwrap());
    fs::write(&file, kubeconfig_that_fails_later(&url, &trigger)).unwrap();

    let mut command = Command::new(require_built("pawl-operator"));
    command.args("--namespace pawl --pod-name operator --sidecar-image sidecar".split(' '));
    command.args(["--webhook-listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
    command.env_clear().env("KUBECONFIG", file);
    let mut operator = ChildGuard(command.stderr(Stdio::piped()).spawn().unwrap());
    let log = spawn_line_reader(operator.0.stderr.take().unwrap());

    let wait_for_both_watches = |cause: &str| {
        let mut watches = vec!["watch lockpolicies", "watch the webhook configuration"];
        wait_for(cause).within(TEST_TIMEOUT).block_until(|| {
            for line in log.try_iter() {
                assert_not_quoted(SECRET, &line);
                watches.retain(|watch| !(line.contains(watch) && line.contains(cause)));
            }
            watches.is_empty()
        });
    };

    wait_for_both_watches("Connect");
    fs::write(trigger, "").unwrap();
    wait_for_both_watches("plugin has failed");
}
