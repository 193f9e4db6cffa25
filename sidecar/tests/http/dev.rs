//! Tests of `--dev`.

use std::process::Stdio;

use pawl_fixtures::sidecar::{
    FREE_PORTS, TEST_TIMEOUT, TestSidecar, sidecar_command, spawn_line_reader,
};

fn start() -> TestSidecar {
    TestSidecar::start_without_files(|command| {
        command.args(["--dev", "--set", "keys.allow=[job]"]);
    })
}

#[test]
fn every_name_is_a_policy_with_its_own_keys() {
    let sidecar = start();
    let try_lock = |path: &str| sidecar.call("POST", &format!("/v1/locks/{path}"), "");

    // A new policy must not disturb the leases of the earlier ones.
    for policy in ["payments", "-", "orders"] {
        sidecar.acquire(&format!("{policy}/job"), "");
    }
    for policy in ["payments", "-", "default", "orders"] {
        assert_eq!(try_lock(&format!("{policy}/job")).status, 423, "{policy}");
    }

    assert_eq!(try_lock("new/other").problem_code(), "key_not_allowed");
    assert_eq!(try_lock("Not_A_Name/job").status, 404);
}

#[test]
fn any_host_is_accepted_but_no_browser() {
    let sidecar = start();
    for (header, status) in [
        ("Origin: http://pawl:32768\r\n", 403),
        ("Sec-Fetch-Site: same-origin\r\n", 403),
        ("", 200),
    ] {
        let request = format!("POST /v1/locks/p/job HTTP/1.1\r\nHost: pawl:32768\r\n{header}\r\n");
        let response = sidecar.connect().send(request).read_response();
        assert_eq!(response.status, status, "{response:?}");
    }
}

#[test]
fn the_log_starts_with_a_warning() {
    let mut process = sidecar_command()
        .args(FREE_PORTS)
        .args(["--dev", "--log-level", "warn"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let first_line = spawn_line_reader(process.stderr.take().unwrap()).recv_timeout(TEST_TIMEOUT);
    process.kill().unwrap();
    process.wait().unwrap();
    assert!(first_line.unwrap().contains("not for production"));
}
