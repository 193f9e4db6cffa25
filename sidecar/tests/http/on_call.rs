//! The log of losses, the list of all policies, and breaking a lease.

use std::time::Duration;

use pawl_fixtures::{
    sidecar::{
        DEFAULT_POLICY, TestSidecar, policy_dir_argument,
        raw::{RawConnection, format_request},
    },
    wait::wait_until,
};
use pawl_kit::clock::Clock;
use rustix::process::Signal;
use serde_json::{Value, json};

fn give_up(sidecar: &TestSidecar, grant: &Value) {
    let id = grant["leaseId"].as_str().unwrap();
    let response = sidecar.call("DELETE", &format!("/v1/leases/{id}?gaveUp=true"), "");
    assert_eq!(response.json()["reason"], "given_up");
}

#[test]
fn a_loss_is_logged_with_its_key_and_without_its_lease_id() {
    let sidecar = TestSidecar::start();
    let body = r#"{"owner":"ann","ttl":"1s","renew":"manual"}"#;
    let grant = sidecar.acquire("p/account/42", body);

    let line = sidecar.wait_for_log("lost a lease");

    let token = grant["fencingToken"].to_string();
    for part in [
        "WARN",
        "account/42",
        "ann",
        &token,
        "held_for",
        "not_renewed",
    ] {
        assert!(line.contains(part), "{part} is not in {line}");
    }
    assert!(!line.contains(grant["leaseId"].as_str().unwrap()));
}

#[test]
fn a_flag_replaces_the_key_by_its_digest() {
    let sidecar = TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |command| {
        command.arg("--hash-keys");
    });
    give_up(&sidecar, &sidecar.acquire("p/abc", ""));

    let line = sidecar.wait_for_log("lost a lease");

    // This is the first example of FIPS 180-2.
    assert!(line.contains("sha256:ba7816bf8f01cfea"), "{line}");
}

#[test]
fn losses_beyond_the_rate_limit_are_counted() {
    let sidecar = TestSidecar::start();
    for number in 0..103 {
        sidecar.acquire(&format!("p/k{number}"), "");
    }

    sidecar.signal(Signal::TERM);

    let line = sidecar.wait_for_log(r#"suppressed_outcome="lost""#);
    assert!(
        line.contains("suppressed=3") || line.contains(r#""suppressed":3"#),
        "{line}"
    );
}

#[test]
fn a_break_needs_the_token_of_the_lease_and_a_reason() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", r#"{"owner":"ann"}"#);
    let token = &grant["fencingToken"];
    let send = |key: &str, body: Value| {
        sidecar.call("POST", &format!("/v1/breaks/p/{key}"), &body.to_string())
    };

    for (key, body, status) in [
        ("k", json!({"reason": "r"}), 422),
        ("k", json!({"fencingToken": token}), 422),
        ("k", json!({"fencingToken": token, "reason": ""}), 422),
        ("k", json!({"fencingToken": 1, "reason": "r"}), 409),
        ("free", json!({"fencingToken": token, "reason": "r"}), 404),
    ] {
        assert_eq!(send(key, body.clone()).status, status, "{body}");
    }

    let response = send("k", json!({"fencingToken": token, "reason": "INC-7"}));
    assert_eq!(response.status, 202);
    assert_eq!(response.json()["owner"], "ann");
    assert!(response.json()["freeInMs"].as_u64() > Some(0));
    sidecar.wait_for_log("INC-7");

    let refusal = sidecar.call("POST", "/v1/locks/p/k", "").json();
    assert_eq!(refusal["reason"], "reserved");
}

#[test]
fn the_leases_of_a_deleted_policy_can_be_listed_and_broken() {
    let mut directory = None;
    let sidecar = TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |command| {
        directory = Some(policy_dir_argument(command));
    });
    let grant = sidecar.acquire("p/k", r#"{"owner":"ann"}"#);
    let get = |path: &str| sidecar.call("GET", path, "");

    std::fs::remove_file(directory.unwrap().join("p.yaml")).unwrap();
    wait_until("the removal", || get("/v1/locks/p/free").status == 404);

    assert_eq!(sidecar.call("POST", "/v1/locks/p/other", "").status, 404);
    assert_eq!(
        get("/v1/locks").json()["policies"][0]["leases"][0]["key"],
        "k"
    );
    for policy in ["p", "-"] {
        assert_eq!(get(&format!("/v1/locks/{policy}")).json()["leaseCount"], 1);
        assert_eq!(get(&format!("/v1/locks/{policy}/k")).json()["owner"], "ann");
    }

    let body = json!({"fencingToken": grant["fencingToken"], "reason": "r"}).to_string();
    assert_eq!(sidecar.call("POST", "/v1/breaks/p/k", &body).status, 202);
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(
        sidecar.call("DELETE", &lease, "").json()["reason"],
        "broken"
    );
    wait_until("the end of the policy", || get("/v1/locks/p").status == 404);
}

#[test]
fn lists_that_wait_for_a_server_do_not_hold_up_the_local_list() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let sidecar = TestSidecar::start_without_files(|command| {
        command.arg(format!(
            "--backend=redis://{}",
            silent.local_addr().unwrap()
        ));
    });
    let mut callers: Vec<_> = (0..32).map(|_| sidecar.connect()).collect();
    for caller in &mut callers {
        caller.send(format_request("GET", "/v1/keys/-", "", ""));
    }

    // Those lists are refused or fail only after a second or more.
    let started_at = Clock::system().now();
    assert_eq!(sidecar.call("GET", "/v1/locks", "").status, 200);
    let waited = Clock::system().now().saturating_since(started_at);
    assert!(waited < Duration::from_secs(1), "{waited:?}");
}

#[test]
fn a_policy_that_was_never_used_has_few_metrics() {
    let sidecar = TestSidecar::start();

    let mut admin = RawConnection::connect(sidecar.admin);
    let metrics = admin.call("GET", "/metrics", "").body;

    let count = metrics.matches(r#"policy="p""#).count();
    assert!((1..=50).contains(&count), "{metrics}");
}
