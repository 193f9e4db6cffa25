//! The ordinary behavior of each API call, and callers that disconnect while they wait.

use std::time::Duration;

use pawl_fixtures::{
    sidecar::{
        DEFAULT_POLICY, TestSidecar, policy_dir_argument,
        raw::{RawConnection, format_request},
    },
    wait::wait_until,
};
use rustix::process::Signal;
use serde_json::json;

const WAIT_BODY: &str = "{\"wait\":\"1m\"}";

#[test]
fn the_sidecar_tells_its_version() {
    let response = TestSidecar::start().call("GET", "/v1/version", "");

    assert_eq!(
        response.json(),
        json!({"version": env!("CARGO_PKG_VERSION")})
    );
}

#[test]
fn grant_describes_the_lease() {
    let sidecar = TestSidecar::start();

    let grant = sidecar.acquire("p/a/b", "{\"ttl\":\"3s\",\"wait\":\"0s\",\"owner\":\"me\",\"mode\":\"exclusive\",\"renew\":\"manual\",\"maxHold\":\"1m\"}");

    let fields: Vec<&str> = grant
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    let mut expected = [
        "leaseId",
        "policy",
        "key",
        "fencingToken",
        "mode",
        "ttlMs",
        "expiresInMs",
        "validUntil",
        "waitedMs",
    ];
    expected.sort_unstable();
    assert_eq!(fields, expected);

    assert_eq!(grant["policy"], "p");
    assert_eq!(grant["key"], "a/b");
    assert_eq!(grant["mode"], "exclusive");
    assert_eq!(grant["ttlMs"], json!(3_000));

    // The deadline is the ttl minus 1 % and 2 ms.
    let expires_in_ms = grant["expiresInMs"].as_u64().unwrap();
    assert!((1..=2_968).contains(&expires_in_ms), "{expires_in_ms}");
    let token = grant["fencingToken"].as_u64().unwrap();
    assert!((1..1 << 53).contains(&token));
    assert_eq!(grant["leaseId"].as_str().unwrap().len(), 32);

    let holder = sidecar.call("GET", "/v1/locks/p/a/b", "").json();
    assert_eq!(
        (&holder["held"], &holder["owner"], &holder["fencingToken"]),
        (&json!(true), &json!("me"), &json!(token))
    );
    assert_eq!(holder["holders"].as_array().unwrap().len(), 1);

    let free = sidecar.call("GET", "/v1/locks/p/free", "").json();
    assert_eq!(
        free,
        json!({"policy": "p", "key": "free", "held": false, "waiters": 0, "waitingCallers": 0, "waitingSidecars": 0, "local": false, "confirmed": true, "holders": []})
    );
}

#[test]
fn a_held_key_is_423_with_its_holder() {
    let sidecar = TestSidecar::start();
    let token = sidecar.acquire("p/k", "{\"owner\":\"me\"}")["fencingToken"].clone();

    for body in ["", "{\"wait\":\"100ms\"}"] {
        let response = sidecar.call("POST", "/v1/locks/p/k", body);
        assert_eq!((response.status, &*response.problem_code()), (423, "held"));

        let problem = response.json();
        assert_eq!(problem["holder"]["owner"], "me");
        assert_eq!(problem["holder"]["mode"], "exclusive");
        assert_eq!(problem["key"], "k");
        // The backend knows only the hold's token, which is the fencing token divided by 1,024.
        assert_eq!(
            problem["holder"]["fencingToken"]
                .as_u64()
                .map(|holder_token| holder_token / 1024),
            token.as_u64().map(|token| token / 1024)
        );

        let seconds: u64 = response.header("retry-after").unwrap().parse().unwrap();
        let millis = problem["retryAfterMs"].as_u64().unwrap();
        assert_eq!(seconds, millis.div_ceil(1_000), "{problem}");
    }
}

#[test]
fn dash_refers_to_the_only_policy() {
    let one = TestSidecar::start();
    assert_eq!(one.acquire("-/k", "")["policy"], "p");
    assert_eq!(one.call("GET", "/v1/locks/-", "").json()["policy"], "p");

    let two = TestSidecar::start_with(&[("p", DEFAULT_POLICY), ("q", DEFAULT_POLICY)], |_| ());
    let response = two.call("POST", "/v1/locks/-/k", "");
    assert_eq!(
        (response.status, &*response.problem_code()),
        (404, "ambiguous_policy")
    );
    assert_eq!(response.json()["policies"], json!(["p", "q"]));
    assert_eq!(two.acquire("q/k", "")["policy"], "q");
}

#[test]
fn shared_leases_coexist() {
    let sidecar = TestSidecar::start();
    let shared = "{\"mode\":\"shared\"}";
    let first = sidecar.acquire("p/k", shared);
    let second = sidecar.acquire("p/k", shared);

    assert_eq!(first["mode"], "shared");
    assert_eq!(second["mode"], "shared");
    assert!(second["fencingToken"].as_u64() > first["fencingToken"].as_u64());
    assert_eq!(sidecar.call("POST", "/v1/locks/p/k", "").status, 423);
    let holders = sidecar.call("GET", "/v1/locks/p/k", "").json();
    assert_eq!(holders["holders"].as_array().unwrap().len(), 2, "{holders}");

    for grant in [first, second] {
        let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
        assert_eq!(sidecar.call("DELETE", &path, "").status, 204);
    }
    assert_eq!(sidecar.call("POST", "/v1/locks/p/k", "").status, 200);
}

#[test]
fn multi_key_acquire_is_all_or_nothing() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p", "{\"keys\":[\"b\",\"a\",\"c/d\"]}");
    let keys: Vec<&str> = grant["grants"]
        .as_array()
        .unwrap()
        .iter()
        .map(|part| part["key"].as_str().unwrap())
        .collect();
    assert_eq!(keys, ["a", "b", "c/d"]);
    assert!(
        grant.get("key").is_none() && grant["leaseId"].is_string() && grant["expiresInMs"].is_u64()
    );

    // `b` is held, so the request must not keep `x` either.
    let response = sidecar.call("POST", "/v1/locks/p", "{\"keys\":[\"x\",\"b\"]}");
    assert_eq!(
        (response.status, &response.json()["key"]),
        (423, &json!("b"))
    );
    wait_until("x is free", || {
        sidecar.call("GET", "/v1/locks/p/x", "").json()["held"] == false
    });

    // One lease covers all three keys.
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(
        sidecar.call("GET", &path, "").json()["grants"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    assert_eq!(sidecar.call("DELETE", &path, "").status, 204);
    for key in ["a", "b", "c/d"] {
        assert_eq!(
            sidecar
                .call("GET", &format!("/v1/locks/p/{key}"), "")
                .json()["held"],
            false
        );
    }

    let one = sidecar.acquire("p", "{\"keys\":[\"a\"]}");
    assert_eq!(one["grants"].as_array().unwrap().len(), 1);

    // The list must contain from 1 to 64 distinct, valid keys.
    let too_many_keys: Vec<String> = (0..65).map(|n| format!("\"k{n}\"")).collect();
    for (keys, status) in [
        ("[]", 422),
        ("[\"a\",\"a\"]", 422),
        ("[\"..\"]", 422),
        ("[1]", 422),
        ("\"a\"", 422),
        (&*format!("[{}]", too_many_keys.join(",")), 422),
    ] {
        let response = sidecar.call("POST", "/v1/locks/p", &format!("{{\"keys\":{keys}}}"));
        assert_eq!(
            (response.status, &response.json()["field"]),
            (status, &json!("keys")),
            "{keys}"
        );
    }
    assert_eq!(
        sidecar.call("POST", "/v1/locks/p", "").json()["field"],
        "keys"
    );
}

#[test]
fn the_list_shows_leases_holds_and_waiters() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", "{\"owner\":\"me\"}");
    let mut waiting = sidecar.connect();
    waiting.send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY));
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);

    let list = sidecar.call("GET", "/v1/locks/p", "").json();

    assert_eq!(list["policy"], "p");
    assert_eq!(list["backend"], "memory");
    assert_eq!(list["leaseCount"], json!(1));
    assert_eq!(list["holdCount"], json!(1));
    assert_eq!(
        list["holds"],
        json!([{"key": "k", "held": true, "leases": 1, "waiters": 1}])
    );
    let lease = &list["leases"][0];
    assert_eq!(
        (&lease["key"], &lease["owner"], &lease["state"]),
        (&json!("k"), &json!("me"), &json!("held"))
    );
}

#[test]
fn a_waiter_is_served_when_the_key_is_released() {
    let sidecar = TestSidecar::start();
    let first = sidecar.acquire("p/k", "");
    let mut waiting = sidecar.connect();
    waiting.send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY));
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);

    assert_eq!(
        sidecar
            .call(
                "DELETE",
                &format!("/v1/leases/{}", first["leaseId"].as_str().unwrap()),
                ""
            )
            .status,
        204
    );

    let second = waiting.read_response().json();
    assert!(second["fencingToken"].as_u64() > first["fencingToken"].as_u64());
    assert!(second["waitedMs"].as_u64().is_some());
}

/// A waiter that disconnects leaves the queue, and the next one is served (invariant:
/// Cancellation).
#[test]
fn disconnected_waiter_is_removed_within_a_second() {
    let sidecar = TestSidecar::start();
    let first = sidecar.acquire("p/k", "");
    let mut leaving = sidecar.connect();
    leaving.send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY));
    let mut staying = sidecar.connect();
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);
    staying.send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY));
    wait_until("both callers are queued", || sidecar.waiter_count("p") == 2);

    let clock = pawl_kit::clock::Clock::system();
    let start = clock.now();
    leaving.disconnect();
    wait_until("one waiter is removed", || sidecar.waiter_count("p") == 1);
    let elapsed = clock.now().saturating_since(start);
    assert!(elapsed < Duration::from_secs(1), "{elapsed:?}");

    sidecar.call(
        "DELETE",
        &format!("/v1/leases/{}", first["leaseId"].as_str().unwrap()),
        "",
    );
    assert_eq!(staying.read_response().status, 200);
}

/// The disconnect must be detected even if many pipelined requests are still unread in the socket
/// (invariant: Cancellation).
#[test]
fn disconnect_is_detected_behind_pipelined_requests() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", "");
    let mut leaving = sidecar.connect();
    leaving.send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY));
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);

    leaving.send(format_request("GET", "/v1/locks/p", "", "").repeat(1_000));
    assert_eq!(sidecar.waiter_count("p"), 1);

    drop(leaving);
    wait_until("the queue is empty", || sidecar.waiter_count("p") == 0);
}

/// A caller that has closed its sending half still gets a response, unless it would have to wait
/// for the key.
#[test]
fn half_closed_caller_gets_a_response_but_cannot_wait() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    let response = connection
        .send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY))
        .shutdown_write()
        .read_response();
    assert_eq!(response.status, 200);
    connection.assert_closed();

    // The key is now held, so this request is dropped.
    let mut connection = sidecar.connect();
    connection
        .send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY))
        .shutdown_write()
        .assert_closed();
    wait_until("the queue is empty", || sidecar.waiter_count("p") == 0);
}

/// A grant that races with the caller's disconnect must not keep the key (invariant: Cancellation).
/// The test repeats the race, because the event loop may see the two events in either order.
#[test]
fn grant_that_races_with_a_disconnect_is_released() {
    let sidecar = TestSidecar::start();
    for _ in 0..20 {
        let first = sidecar.acquire("p/k", "{\"wait\":\"5s\"}");
        let path = format!("/v1/leases/{}", first["leaseId"].as_str().unwrap());
        let mut releaser = sidecar.connect();
        let mut leaving = sidecar.connect();
        leaving.send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY));
        wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);

        // Suspend the sidecar, so that it sees the release and the disconnect at the same time.
        sidecar.signal(Signal::STOP);
        releaser.send(format_request("DELETE", &path, "", ""));
        leaving.disconnect();
        sidecar.signal(Signal::CONT);
        assert_eq!(releaser.read_response().status, 204);

        let next = sidecar.acquire("p/k", "{\"wait\":\"1s\"}");
        let path = format!("/v1/leases/{}", next["leaseId"].as_str().unwrap());
        assert_eq!(sidecar.call("DELETE", &path, "").status, 204);
    }
}

#[test]
fn unix_socket_serves_the_api_for_any_valid_host() {
    let sidecar = TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |command| {
        let path = policy_dir_argument(command).with_file_name("pawl.sock");
        command.arg("--socket").arg(path);
    });

    let mut connection = RawConnection::connect_unix(&sidecar.socket_path());
    assert_eq!(
        connection
            .send("POST /v1/locks/p/k HTTP/1.1\r\nHost: pawl.internal\r\n\r\n")
            .read_response()
            .status,
        200
    );
    assert_eq!(
        connection
            .send("GET /v1/locks/p/k HTTP/1.1\r\nHost: a b\r\n\r\n")
            .read_response()
            .status,
        400
    );

    let mut waiting = RawConnection::connect_unix(&sidecar.socket_path());
    waiting.send(format_request("POST", "/v1/locks/p/k", "", WAIT_BODY));
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);
    drop(waiting);
    wait_until("the queue is empty", || sidecar.waiter_count("p") == 0);

    let path = sidecar.socket_path();
    sidecar.signal(Signal::TERM);
    assert_eq!(sidecar.wait_for_exit().code(), Some(0));
    assert!(!path.exists(), "the socket must be removed on exit");
}

#[test]
fn ipv6_uses_the_same_port_and_status_lists_both_addresses() {
    let sidecar = TestSidecar::start();
    let status = RawConnection::connect(sidecar.admin)
        .call("GET", "/status", "")
        .json();

    let port = sidecar.address.port();
    assert_eq!(status["addresses"][0], format!("http://127.0.0.1:{port}"));

    // The machine may have no IPv6.
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        assert_eq!(status["addresses"][1], format!("http://[::1]:{port}"));
        let v6 = format!("[::1]:{port}").parse().unwrap();
        assert_eq!(
            RawConnection::connect(v6)
                .call("GET", "/v1/locks/p", "")
                .status,
            200
        );
    }
}
