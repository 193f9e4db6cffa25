//! The lines that the log has about leases and runs, and what it leaves out.

use pawl_fixtures::sidecar::{DEFAULT_POLICY, TestSidecar, raw::format_request};
use rustix::process::Signal;
use serde_json::{Value, json};

const ACCEPT_STREAM: &str = "Accept: text/event-stream\r\n";

/// Starts a sidecar whose policy lists the keys below `listed/`.
fn start() -> TestSidecar {
    let spec = DEFAULT_POLICY.replace("keys: {", "keys: {log: ['listed/*'], ");
    TestSidecar::start_with(&[("p", &spec)], |_| {})
}

fn start_run(sidecar: &TestSidecar, key: &str, occurrence: &str, owner: &str) -> Value {
    let body = json!({"occurrence": occurrence, "owner": owner}).to_string();
    let path = format!("/v1/once/p/{key}");
    sidecar.call("POST", &path, &body).json()
}

fn lease_path(grant: &Value) -> String {
    format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap())
}

fn release(sidecar: &TestSidecar, grant: &Value, query: &str) {
    sidecar.call("DELETE", &format!("{}?{query}", lease_path(grant)), "");
}

/// Asserts that the next line of the history has all of `parts`, and returns it.
#[track_caller]
fn expect_line(sidecar: &TestSidecar, parts: &[&str]) -> String {
    let line = sidecar.wait_for_log("pawl::history");
    for part in parts {
        assert!(line.contains(part), "{part} is not in {line}");
    }
    line
}

/// Drains the sidecar, and returns the rest of its history.
fn finish(mut sidecar: TestSidecar) -> Vec<String> {
    sidecar.signal(Signal::TERM);
    sidecar.wait_for_exit();

    let mut lines = sidecar.stop_and_read_log();
    lines.retain(|line| line.contains("pawl::history"));
    lines
}

#[test]
fn each_outcome_of_a_run_has_one_line_without_a_lease_id() {
    let sidecar = start();
    let ends = [
        ("", r#"outcome="failed""#, r#"reason="released""#),
        ("gaveUp=true", r#"outcome="lost""#, r#"reason="given_up""#),
        ("done=true", r#"outcome="done""#, "held_for="),
    ];

    for (query, outcome, detail) in ends {
        let grant = start_run(&sidecar, "job", "monday", "ann");
        let token = grant["fencingToken"].to_string();
        start_run(&sidecar, "job", "monday", "bob");
        let holder = format!(r#"reason="held" holder="ann" holder_token={token}"#);
        expect_line(&sidecar, &["skipped", r#"owner="bob""#, "waited=", &holder]);

        release(&sidecar, &grant, query);
        let run = format!(r#"policy=p key="job" occurrence="monday" owner="ann" token={token}"#);
        let line = expect_line(&sidecar, &[outcome, detail, &run, "granted_at=20"]);
        assert!(!line.contains(grant["leaseId"].as_str().unwrap()));
    }

    start_run(&sidecar, "job", "monday", "bob");
    expect_line(&sidecar, &["skipped", r#"reason="done" holder="ann""#]);
    assert_eq!(finish(sidecar), [""; 0]);
}

#[test]
fn a_run_whose_owner_vanishes_or_that_cannot_start_says_so() {
    let sidecar = start();
    let body = r#"{"occurrence":"monday","wait":"1m"}"#;
    let request = format_request("POST", "/v1/once/p/job", ACCEPT_STREAM, body);
    let mut runner = sidecar.connect();
    runner.send(&request).read_until(b"event: granted");

    let mut waiter = sidecar.connect();
    waiter.send(&request).read_until(b"event: queued");
    waiter.disconnect();
    let line = expect_line(&sidecar, &[r#"outcome="refused""#, "cancelled"]);
    assert!(!line.contains("backend_error"), "{line}");

    runner.disconnect();
    expect_line(&sidecar, &[r#"outcome="failed""#, "disconnected"]);

    let too_long = r#"{"occurrence":"monday","ttl":"1h"}"#;
    sidecar.call("POST", "/v1/once/p/job", too_long);
    expect_line(&sidecar, &[r#"outcome="refused""#, "invalid"]);
}

#[test]
fn a_lease_is_logged_from_its_first_renewal() {
    let sidecar = start();

    // One is renewed by the sidecar, and one by its owner.
    for (body, renewals) in [(r#"{"ttl":"3s"}"#, 0), (r#"{"renew":"manual"}"#, 2)] {
        let grant = sidecar.acquire("p/k", body);
        for _ in 0..renewals {
            sidecar.call("POST", &format!("{}/renew", lease_path(&grant)), "");
        }
        let token = format!("token={}", grant["fencingToken"]);
        expect_line(&sidecar, &[r#"outcome="started""#, &token]);

        release(&sidecar, &grant, "");
        expect_line(&sidecar, &[r#"outcome="released""#, &token]);
    }
}

#[test]
fn short_leases_and_refused_tries_of_other_keys_leave_no_line() {
    let sidecar = start();

    // The second lease makes the sidecar renew the hold that serves the first.
    let shared = r#"{"mode":"shared","ttl":"5m"}"#;
    let grants = [(); 2].map(|()| sidecar.acquire("p/k", shared));
    let refusal = sidecar.call("POST", "/v1/locks/p/k", r#"{"skipIfHeld":true}"#);
    assert_eq!(refusal.status, 423);
    for grant in &grants {
        release(&sidecar, grant, "");
    }

    assert_eq!(finish(sidecar), [""; 0]);
}

#[test]
fn every_lease_and_skip_of_a_listed_key_is_logged() {
    let sidecar = start();

    let both = r#"{"keys":["a","listed/k"]}"#;
    let grant = sidecar.call("POST", "/v1/locks/p", both).json();
    sidecar.call("POST", "/v1/locks/p/listed/k", r#"{"skipIfHeld":true}"#);
    release(&sidecar, &grant, "");
    for (outcome, key) in [
        ("started", r#"key="a" other_keys=1"#),
        ("started", r#"key="listed/k" other_keys=1"#),
        ("skipped", r#"key="listed/k""#),
        ("released", r#"key="a""#),
        ("released", r#"key="listed/k""#),
    ] {
        expect_line(&sidecar, &[outcome, key]);
    }

    // The gate, which a waiter for a permit passes, is not a lease of the caller.
    let permit = sidecar.acquire("p/listed/gpu", r#"{"permits":3,"wait":"1s"}"#);
    release(&sidecar, &permit, "");
    let key = format!("key={}", permit["key"]);
    expect_line(&sidecar, &["started", &key]);
    expect_line(&sidecar, &["released", &key]);
    assert_eq!(finish(sidecar), [""; 0]);
}

#[test]
fn a_flood_of_skips_is_counted_and_hides_nothing_else() {
    const SKIPS: usize = 500;
    let sidecar = start();
    for key in ["job", "listed/job"] {
        release(&sidecar, &start_run(&sidecar, key, "1", "ann"), "done=true");
    }

    for _ in 0..SKIPS {
        start_run(&sidecar, "job", "1", "flood");
    }
    start_run(&sidecar, "listed/job", "1", "ann");
    for query in ["", "gaveUp=true"] {
        release(&sidecar, &start_run(&sidecar, "job", "2", "ann"), query);
    }

    let lines = finish(sidecar);
    let count = |part: &str| lines.iter().filter(|line| line.contains(part)).count();
    let counts = lines.iter().filter_map(|line| {
        let (_, count) = line.split_once(r#"suppressed_outcome="skipped" suppressed="#)?;
        count.parse::<usize>().ok()
    });
    let suppressed: usize = counts.sum();
    assert!(suppressed > 0);
    assert_eq!(count("flood") + suppressed, SKIPS);
    for part in [
        r#""skipped" policy=p key="listed"#,
        "\"failed\"",
        "\"lost\"",
    ] {
        assert_eq!(count(part), 1, "{part}");
    }
}

#[test]
fn a_callers_text_stays_inside_its_field() {
    let sidecar = start();
    let text = "x\" outcome=\"done\u{2028}\u{202e}";
    let key = "x%22%20outcome=%22done%E2%80%A8%E2%80%AE";

    release(&sidecar, &start_run(&sidecar, key, text, text), "");

    let escaped = r#""x\" outcome=\"done\u{2028}\u{202e}""#;
    let fields = format!("key={escaped} occurrence={escaped} owner={escaped} token=");
    expect_line(&sidecar, &[r#"outcome="failed""#, &fields]);
}
