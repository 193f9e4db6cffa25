//! Tests that the operator's errors do not quote its kubeconfig (invariant: Confined secrets).

use std::process::Command;

use pawl_fixtures::secrets::{SECRET, assert_not_quoted, malformed_kubeconfigs};

#[test]
fn an_unusable_kubeconfig_is_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();

    for (kubeconfig, cause) in malformed_kubeconfigs() {
        std::fs::write(&file, kubeconfig).unwrap();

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
