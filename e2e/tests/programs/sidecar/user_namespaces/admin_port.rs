//! Tests the default address of the admin port. The sidecar runs in a network namespace, where that
//! port is free.

use std::process::Command;

use pawl_e2e::programs::find;

/// Starts a sidecar with these variables, waits for its probe, and returns its admin address.
fn admin_address(variables: &[(&str, &str)]) -> String {
    let script = r#"ip link set lo up
        "$0" --dev >&2 &
        trap "kill $!" EXIT
        "$0" --probe
        ss --no-header --listening --tcp --numeric 'sport = :4601'"#;
    let output = Command::new("unshare")
        .args(["--map-root-user", "--net", "sh", "-ec", script])
        .arg(find("pawl-sidecar").expect("cargo build --workspace --bins"))
        .env_remove("KUBERNETES_SERVICE_HOST")
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let sockets = String::from_utf8(output.stdout).unwrap();
    sockets.split_whitespace().nth(3).unwrap().to_owned()
}

#[test]
fn on_a_host_it_listens_only_on_the_loopback() {
    assert_eq!(admin_address(&[]), "127.0.0.1:4601");
}

#[test]
fn in_a_pod_it_listens_on_all_addresses() {
    let pod = [("KUBERNETES_SERVICE_HOST", "127.0.0.1")];
    assert_eq!(admin_address(&pod), "0.0.0.0:4601");
}

/// A container may run in its host's network.
#[test]
fn in_the_image_it_listens_only_on_the_loopback() {
    let dockerfile = include_str!("../../../../../Dockerfile");
    let (_, stage) = dockerfile.split_once("FROM base AS sidecar").unwrap();
    let variables: Vec<_> = stage
        .lines()
        .filter_map(|line| line.strip_prefix("ENV ")?.split_once('='))
        .collect();

    assert_eq!(admin_address(&variables), "127.0.0.1:4601");
}
