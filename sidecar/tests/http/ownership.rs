//! Who may renew or release a lease, and what happens after it has ended. Also covers draining.

use pawl_fixtures::{
    sidecar::{DEFAULT_POLICY, TestSidecar},
    wait::wait_until,
};
use rustix::process::Signal;
use serde_json::json;

#[test]
fn a_forged_lease_id_is_404() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "");
    let id = grant["leaseId"].as_str().unwrap();
    let flipped = if id.starts_with('0') { "1" } else { "0" }.to_owned() + &id[1..];
    let forged = [
        "0".repeat(32),
        flipped,
        id.to_uppercase() + "A",
        id[1..].to_owned(),
        id.to_owned() + "0",
        "k".into(),
        "..".into(),
        "%00".into(),
        "-".into(),
    ];

    for forged in &forged {
        for (method, path) in [
            ("GET", ""),
            ("DELETE", ""),
            ("POST", "/renew"),
            ("GET", "/events"),
        ] {
            let response = sidecar.call(method, &format!("/v1/leases/{forged}{path}"), "");
            assert_eq!(
                (response.status, &*response.problem_code()),
                (404, "unknown_lease"),
                "{method} {forged}{path}"
            );
        }
    }

    assert_eq!(
        sidecar.call("GET", &format!("/v1/leases/{id}"), "").json()["state"],
        "held"
    );
}

#[test]
fn a_lease_of_another_sidecar_is_404() {
    let first = TestSidecar::start();
    let second = TestSidecar::start();
    let grant = first.acquire("p/k", "");
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());

    assert_eq!(
        second.call("DELETE", &path, "").problem_code(),
        "unknown_lease"
    );
}

#[test]
fn lease_id_is_not_revealed_to_other_callers() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "");
    let id = grant["leaseId"].as_str().unwrap();

    for (method, path, status) in [
        ("GET", "/v1/locks/p", 200),
        ("GET", "/v1/locks/p/k", 200),
        ("POST", "/v1/locks/p/k", 423),
    ] {
        let response = sidecar.call(method, path, "");
        assert_eq!(response.status, status, "{response:?}");
        assert!(!response.body.contains(id), "{response:?}");
    }
}

#[test]
fn a_second_release_is_410_with_its_reason() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "");
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());

    let response = sidecar.call("DELETE", &path, "");
    assert_eq!((response.status, &*response.body), (204, ""));
    assert_eq!(response.header("content-length"), None);

    for (method, suffix) in [("DELETE", ""), ("GET", ""), ("POST", "/renew")] {
        let response = sidecar.call(method, &format!("{path}{suffix}"), "");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (410, "lease_released")
        );
        assert_eq!(response.json()["reason"], "released");
    }
}

#[test]
fn a_lease_that_was_lost_stays_lost() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "{\"ttl\":\"200ms\",\"renew\":\"manual\"}");
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    wait_until("the lease is lost", || {
        sidecar.call("GET", &path, "").status == 410
    });

    for (method, suffix) in [
        ("POST", "/renew"),
        ("GET", ""),
        ("DELETE", ""),
        ("POST", "/renew"),
        ("GET", "/events"),
    ] {
        let response = sidecar.call(method, &format!("{path}{suffix}"), "");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (410, "lease_lost"),
            "{method} {suffix}"
        );
        assert_eq!(response.json()["reason"], "not_renewed");
    }

    assert_eq!(
        sidecar.call("GET", "/v1/locks/p/k", "").json()["held"],
        false
    );
}

#[test]
fn renewal_extends_the_lease_and_keeps_its_token() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "{\"ttl\":\"20s\",\"renew\":\"manual\"}");
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());

    let renewed = sidecar
        .call("POST", &format!("{path}/renew"), "{\"ttl\":\"1m\"}")
        .json();
    assert_eq!(renewed["fencingToken"], grant["fencingToken"]);
    assert_eq!(
        (&renewed["ttlMs"], &renewed["renew"]),
        (&json!(60_000), &json!("manual"))
    );
    assert!(
        renewed["expiresInMs"].as_u64().unwrap() > 50_000,
        "{renewed}"
    );

    let response = sidecar.call("POST", &format!("{path}/renew"), "{\"ttl\":\"6m\"}");
    assert_eq!(
        (response.status, &response.json()["field"]),
        (422, &json!("ttl"))
    );
    let response = sidecar.call("POST", &format!("{path}/renew"), "{\"wait\":\"1s\"}");
    assert_eq!(response.problem_code(), "unknown_field");
}

#[test]
fn a_break_needs_one_valid_token() {
    let sidecar = TestSidecar::start();
    let send_break = |fields: &str| {
        let body = format!(r#"{{{fields}"reason":"test"}}"#);
        let response = sidecar.call("POST", "/v1/breaks/p/k", &body);
        (response.status, response.problem_code())
    };

    for invalid in [
        "-1",
        "0",
        "1.5",
        "9007199254740992",
        "\"100\"",
        "null",
        "true",
        "[]",
        "18446744073709551616",
    ] {
        let response = send_break(&format!(r#""fencingToken":{invalid},"#));
        assert_eq!(response, (422, "invalid_field".into()), "{invalid}");
    }

    for (fields, status, code) in [
        (r#""fencingToken":9007199254740991,"#, 404, "no_lease"),
        (r#""fencingToken":1e400,"#, 400, "invalid_json"),
        ("", 422, "invalid_field"),
        (r#""token":1,"#, 422, "unknown_field"),
        (
            r#""fencingToken":1,"fencingToken":2,"#,
            422,
            "duplicate_field",
        ),
    ] {
        assert_eq!(send_break(fields), (status, code.into()), "{fields}");
    }
}

#[test]
fn acquire_during_a_drain_is_503() {
    let sidecar = TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |command| {
        command.args(["--drain-timeout", "30s"]);
    });
    let grant = sidecar.acquire("p/k", "");
    let mut waiting = sidecar.connect();
    waiting.send(pawl_fixtures::sidecar::raw::format_request(
        "POST",
        "/v1/locks/p/k",
        "",
        "{\"wait\":\"30s\"}",
    ));
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);

    sidecar.signal(Signal::TERM);
    let response = waiting.read_response();
    assert_eq!(
        (response.status, &*response.problem_code()),
        (503, "draining"),
        "a caller that was already waiting"
    );

    let response = sidecar.call("POST", "/v1/locks/p/other", "");
    assert_eq!(
        (response.status, &*response.problem_code()),
        (503, "draining")
    );
    assert_eq!(response.header("retry-after"), Some("1"));

    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(
        sidecar.call("GET", &path, "").json()["state"],
        "held",
        "existing leases stay valid during the drain"
    );
    assert_eq!(sidecar.call("DELETE", &path, "").status, 204);

    assert_eq!(sidecar.wait_for_exit().code(), Some(0));
}
