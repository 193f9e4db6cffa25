//! The field `leaderToken` of `/status`, from which the operator learns which pod leads.

use std::{thread::sleep, time::Duration};

use pawl_fixtures::sidecar::{
    DEFAULT_POLICY, TestSidecar,
    raw::{RawConnection, format_request},
};
use rustix::process::Signal;
use serde_json::Value;

fn start_sidecar() -> TestSidecar {
    TestSidecar::start_with(&[("p", DEFAULT_POLICY), ("q", DEFAULT_POLICY)], |command| {
        command.env("PAWL_LEADER", "p/shard/seven");
    })
}

fn leader_token(sidecar: &TestSidecar) -> Option<Value> {
    let response = RawConnection::connect(sidecar.admin).call("GET", "/status", "");
    let status = response.json();

    assert!(!status.to_string().contains("seven"), "{status}");
    status.get("leaderToken").cloned()
}

#[test]
fn only_an_exclusive_lease_of_the_leaders_key_is_reported() {
    let sidecar = start_sidecar();
    let release = |grant: &Value| {
        let id = grant["leaseId"].as_str().unwrap();
        sidecar.call("DELETE", &format!("/v1/leases/{id}"), "");
    };

    sidecar.acquire("p/shard", "");
    sidecar.acquire("q/shard/seven", "");
    let shared = sidecar.acquire("p/shard/seven", r#"{"mode":"shared"}"#);
    assert_eq!(leader_token(&sidecar), None);
    release(&shared);

    let grant = sidecar.acquire("p/shard/seven", r#"{"wait":"10s"}"#);
    assert_eq!(leader_token(&sidecar), Some(grant["fencingToken"].clone()));

    release(&grant);
    assert_eq!(leader_token(&sidecar), None);
}

#[test]
fn a_sidecar_that_resumes_after_the_deadline_reports_no_token() {
    let sidecar = start_sidecar();
    let mut admin = RawConnection::connect(sidecar.admin);
    sidecar.acquire("p/shard/seven", r#"{"ttl":"2s"}"#);
    assert!(leader_token(&sidecar).is_some());

    sidecar.signal(Signal::STOP);
    sleep(Duration::from_millis(2100));
    admin.send(format_request("GET", "/status", "", ""));
    sidecar.signal(Signal::CONT);

    let status = admin.read_response().json();
    assert!(status["policies"].is_array(), "{status}");
    assert_eq!(status.get("leaderToken"), None);
}
