//! Tests that the debug log lets a reader follow one key.

use pawl_fixtures::sidecar::{DEFAULT_POLICY, TestSidecar};

#[test]
fn debug_log_follows_a_key_without_showing_lease_ids() {
    let sidecar = TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |command| {
        command.args(["--log-level", "debug"]);
    });

    let too_long = sidecar.call("POST", "/v1/locks/p/k", r#"{"ttl":"1h"}"#);
    assert_eq!(too_long.status, 422);

    // The first lease is renewed once and then expires. The second waits for it, and is released.
    let first = sidecar.acquire("p/k", r#"{"ttl":"2s","renew":"manual","owner":"ann"}"#);
    let first_id = first["leaseId"].as_str().unwrap();
    let renewal = sidecar.call("POST", &format!("/v1/leases/{first_id}/renew"), "");
    assert_eq!(renewal.status, 200);
    let second = sidecar.acquire("p/k", r#"{"wait":"10s","owner":"bob"}"#);
    let second_id = second["leaseId"].as_str().unwrap();
    sidecar.call("DELETE", &format!("/v1/leases/{second_id}"), "");

    // Each entry lists the parts of one log line. The lines must appear in this order.
    let expected: [&[&str]; 11] = [
        &["acquire rejected", "ttl"],
        &["acquire requested", r#"owner="ann""#, "ttl=2s"],
        &[
            "backend call finished",
            r#"operation="acquire" result="granted" elapsed="#,
        ],
        &["lease granted", &format!("token={}", first["fencingToken"])],
        &["renewal requested"],
        &["acquire requested", r#"owner="bob""#],
        &["acquire queued", "ahead=0"],
        &["lease lost", r#"reason="not_renewed""#],
        &[
            "lease granted",
            &format!("token={}", second["fencingToken"]),
        ],
        &["lease released"],
        &["backend call finished", r#"operation="release""#],
    ];
    let mut log = String::new();
    for parts in expected {
        loop {
            let line = sidecar.wait_for_log("");
            log += &line;
            if line.contains(r#"policy=p key="k""#) && parts.iter().all(|part| line.contains(part))
            {
                break;
            }
        }
    }

    assert!(log.contains("lease renewed"), "{log}");
    assert!(!log.contains(first_id) && !log.contains(second_id), "{log}");
}
