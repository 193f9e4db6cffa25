//! Server-sent event streams, for acquiring a lease and for watching one.

use std::time::Duration;

use pawl_fixtures::{
    sidecar::{
        DEFAULT_POLICY, TestSidecar,
        raw::{RawConnection, format_request},
    },
    wait::wait_until,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::owner_death::start_with_unix_socket;

const ACCEPT_STREAM: &str = "Accept: text/event-stream\r\n";

/// Sends an acquire that requests a stream, and reads the response's headers.
fn open_stream(sidecar: &TestSidecar, path: &str, body: &str) -> RawConnection {
    let mut connection = sidecar.connect();
    connection.send(format_request("POST", path, ACCEPT_STREAM, body));
    expect_stream_head(&mut connection);
    connection
}

/// Reads the response's headers, and asserts that they start an event stream.
fn expect_stream_head(connection: &mut RawConnection) {
    let head = connection.read_head().expect("a stream");
    assert_eq!(
        (head.status, head.header("content-type")),
        (200, Some("text/event-stream")),
        "{head:?}"
    );
    assert_eq!(head.header("transfer-encoding"), Some("chunked"));
    assert_eq!(head.header("connection"), None);
    assert_eq!(head.header("cache-control"), Some("no-store"));
}

/// Reads the next event, and returns its name and data. Each event is one chunk, and comments are
/// skipped. The end of the stream is returned as an event named `end`.
fn read_event(connection: &mut RawConnection) -> (String, Value) {
    loop {
        let length = usize::from_str_radix(connection.read_until(b"\r\n").trim(), 16).unwrap();
        if length == 0 {
            return ("end".into(), Value::Null);
        }

        let text = connection.read_until(b"\n\n\r\n");
        assert_eq!(text.len(), length + 2);
        if let Some(event) = text.strip_prefix("event: ") {
            let (name, data) = event.split_once("\ndata: ").unwrap();
            return (name.into(), serde_json::from_str(data.trim()).unwrap());
        }
    }
}

/// Like [`read_event`], but returns only the name.
fn read_event_name(connection: &mut RawConnection) -> String {
    let (name, _) = read_event(connection);
    name
}

/// Asserts that the stream ends now, and that its connection serves another request.
fn assert_ends_and_can_be_reused(connection: &mut RawConnection) {
    assert_eq!(read_event_name(connection), "end");
    connection.read_until(b"\r\n");
    assert_eq!(connection.call("GET", "/v1/locks/p/k", "").status, 200);
}

/// Releases a grant's lease, and returns the status of the response.
fn release(sidecar: &TestSidecar, grant: &Value) -> u16 {
    sidecar
        .call(
            "DELETE",
            &format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap()),
            "",
        )
        .status
}

fn is_held(sidecar: &TestSidecar, key: &str) -> bool {
    sidecar
        .call("GET", &format!("/v1/locks/p/{key}"), "")
        .json()["held"]
        == true
}

#[test]
fn a_lease_lives_as_long_as_its_stream() {
    let sidecar = TestSidecar::start();
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", "{\"ttl\":\"2s\"}");
    let (name, grant) = read_event(&mut connection);
    assert_eq!(
        (&*name, &grant["key"], &grant["ttlMs"]),
        ("granted", &json!("k"), &json!(2_000))
    );

    for _ in 0..3 {
        let (name, data) = read_event(&mut connection);
        assert_eq!(name, "renewed");
        // The deadline is the ttl minus 1 % and 2 ms.
        assert!(data["expiresInMs"].as_u64().unwrap() <= 1_978 && data["validUntil"].is_string());
    }
    assert!(
        is_held(&sidecar, "k"),
        "the key is still held after one ttl"
    );

    let clock = pawl_kit::clock::Clock::system();
    let start = clock.now();
    connection.disconnect();
    wait_until("the key is released", || !is_held(&sidecar, "k"));
    assert!(clock.now().saturating_since(start) < Duration::from_secs(1));
}

#[test]
fn queue_position_is_sent_immediately_and_whenever_it_changes() {
    let sidecar = TestSidecar::start();
    let first = sidecar.acquire("p/k", "");
    let wait_body = "{\"wait\":\"1m\"}";

    let mut second = open_stream(&sidecar, "/v1/locks/p/k", wait_body);
    assert_eq!(
        read_event(&mut second),
        ("queued".into(), json!({"position": 1}))
    );
    let mut third = open_stream(&sidecar, "/v1/locks/p/k", wait_body);
    assert_eq!(
        read_event(&mut third),
        ("queued".into(), json!({"position": 2}))
    );

    release(&sidecar, &first);
    let (name, grant) = read_event(&mut second);
    assert_eq!(name, "granted");
    assert_eq!(
        read_event(&mut third),
        ("queued".into(), json!({"position": 1}))
    );

    drop(second);
    let (name, next) = read_event(&mut third);
    assert_eq!(name, "granted");
    assert!(next["fencingToken"].as_u64() > grant["fencingToken"].as_u64());
}

/// httpx gives up after 5 s without a byte. With this ttl, no renewal is due meanwhile.
#[test]
fn neither_a_waiting_nor_a_holding_stream_is_silent_for_5_seconds() {
    let sidecar = TestSidecar::start();
    let body = r#"{"wait":"1m","ttl":"5m"}"#;

    let mut streams = ["granted", "queued"].map(|first_event| {
        let mut connection = open_stream(&sidecar, "/v1/locks/p/k", body);
        assert_eq!(read_event_name(&mut connection), first_event);
        (first_event, connection)
    });

    std::thread::scope(|scope| {
        for (first_event, connection) in &mut streams {
            scope.spawn(move || {
                let is_silent = connection.is_silent_for(Duration::from_secs(5));
                assert!(!is_silent, "after {first_event}");
                assert_eq!(connection.read_until(b"\n\n"), "3\r\n:\n\n");
            });
        }
    });
}

#[test]
fn closing_a_waiting_stream_removes_its_waiter() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", "");
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", "{\"wait\":\"1m\"}");
    assert_eq!(read_event_name(&mut connection), "queued");
    assert_eq!(sidecar.waiter_count("p"), 1);

    drop(connection);
    wait_until("the queue is empty", || sidecar.waiter_count("p") == 0);
}

#[test]
fn a_queued_stream_that_skips_ends_as_soon_as_the_key_is_held() {
    let sidecar = TestSidecar::start();
    let reader = sidecar.acquire("p/k", r#"{"mode":"shared"}"#);
    let mut writer = open_stream(&sidecar, "/v1/locks/p/k", r#"{"wait":"1m"}"#);
    assert_eq!(read_event_name(&mut writer), "queued");

    // A holder that the caller could share the key with is no reason to skip.
    let body = r#"{"mode":"shared","skipIfHeld":true,"ttl":"1m"}"#;
    let mut skipper = open_stream(&sidecar, "/v1/locks/p/k", body);
    assert_eq!(read_event_name(&mut skipper), "queued");

    release(&sidecar, &reader);
    let mut events = std::iter::repeat_with(|| read_event(&mut skipper));
    let (name, problem) = events.find(|(name, _)| name != "queued").unwrap();
    assert_eq!(
        (&*name, &problem["status"], &problem["reason"]),
        ("failed", &json!(423), &json!("held"))
    );
}

#[test]
fn refusal_before_the_stream_starts_is_an_ordinary_response() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", "");

    let mut connection = sidecar.connect();
    let response = connection.call_with_headers("POST", "/v1/locks/p/k", ACCEPT_STREAM, "");
    assert_eq!((response.status, &*response.problem_code()), (423, "held"));

    let response =
        connection.call_with_headers("POST", "/v1/locks/p/k", ACCEPT_STREAM, "{\"ttl\":\"1h\"}");
    assert_eq!(response.status, 422, "the connection stays usable");

    let response = connection.call_with_headers(
        "POST",
        "/v1/locks/p/k",
        "Accept: text/event-stream\r\nIdempotency-Key: a\r\n",
        "",
    );
    assert_eq!(
        (response.status, &*response.problem_code()),
        (400, "invalid_parameter")
    );
}

/// A client that expects JSON would wait for the end of a stream while it holds the lock.
#[test]
fn a_stream_is_opened_only_if_it_is_preferred() {
    let sidecar = TestSidecar::start();
    for (key, accept) in [
        ("a", "text/event-stream;q=0"),
        ("b", "application/json, text/event-stream; q=0.000"),
        ("c", "application/json, text/event-stream;q=0.1"),
        ("d", "application/json, text/event-stream"),
        ("e", "text/event-stream;q=0.5, */*"),
    ] {
        let accept = format!("Accept: {accept}\r\n");
        let path = format!("/v1/locks/p/{key}");
        let response = sidecar
            .connect()
            .call_with_headers("POST", &path, &accept, "");
        assert_eq!(response.header("content-type"), Some("application/json"));
        assert!(is_held(&sidecar, key));
    }

    for (key, accept) in [
        ("f", "text/event-stream;q=0.5"),
        ("g", "text/event-stream, application/json"),
        ("h", "application/json;q=0.9, text/event-stream"),
        ("i", "*/*, text/event-stream"),
    ] {
        let mut connection = sidecar.connect();
        let accept = format!("Accept: {accept}\r\n");
        let path = format!("/v1/locks/p/{key}");
        connection.send(format_request("POST", &path, &accept, ""));
        expect_stream_head(&mut connection);
    }
}

#[test]
fn a_wait_that_times_out_ends_the_stream_with_the_problem() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", "{\"owner\":\"me\"}");
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", "{\"wait\":\"300ms\"}");
    assert_eq!(read_event_name(&mut connection), "queued");

    let (name, problem) = read_event(&mut connection);
    assert_eq!(
        (&*name, &problem["code"], &problem["holder"]["owner"]),
        ("failed", &json!("held"), &json!("me"))
    );

    assert_ends_and_can_be_reused(&mut connection);
}

#[test]
fn lost_is_the_last_event() {
    let sidecar = TestSidecar::start();
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", "{\"maxHold\":\"400ms\"}");
    assert_eq!(read_event_name(&mut connection), "granted");

    let (name, data) = read_event(&mut connection);
    assert_eq!((&*name, &data["reason"]), ("lost", &json!("max_hold")));

    assert_ends_and_can_be_reused(&mut connection);
}

#[test]
fn events_last_sends_only_the_grant_and_the_final_event() {
    let sidecar = TestSidecar::start();
    let body = "{\"ttl\":\"2s\",\"maxHold\":\"2400ms\",\"events\":\"last\"}";
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", body);

    assert_eq!(read_event_name(&mut connection), "granted");
    let (name, data) = read_event(&mut connection);
    assert_eq!((&*name, &data["reason"]), ("lost", &json!("max_hold")));
}

#[test]
fn long_waits_and_stream_options_require_a_stream() {
    let sidecar = TestSidecar::start();
    for (field, value) in [
        ("wait", "unlimited"),
        ("wait", "2h"),
        ("notice", "5s"),
        ("events", "last"),
    ] {
        let mut body = json!({ "wait": "1m" });
        body[field] = value.into();
        let key = format!("p/{value}");
        let body = body.to_string();

        let path = format!("/v1/locks/{key}");
        let refused = sidecar.call("POST", &path, &body);
        assert_eq!(
            (refused.status, &refused.json()["field"]),
            (422, &json!(field))
        );

        let holder = sidecar.acquire(&key, "");
        let mut connection = open_stream(&sidecar, &path, &body);
        assert_eq!(read_event_name(&mut connection), "queued");
        release(&sidecar, &holder);
        assert_eq!(read_event_name(&mut connection), "granted");
    }
}

/// A suspended process keeps its connection open, so only its renewals show that it is still
/// working.
#[test]
fn a_stream_with_manual_renewal_ends_when_its_owner_stops_renewing() {
    let sidecar = TestSidecar::start();
    let body = "{\"ttl\":\"2s\",\"renew\":\"manual\"}";
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", body);
    let (name, grant) = read_event(&mut connection);
    assert_eq!(name, "granted");
    let renew = format!("/v1/leases/{}/renew", grant["leaseId"].as_str().unwrap());

    // Renew five times in response to events, as the client recipes in the documentation do, and
    // then stop.
    let mut renewals = 0;
    let reason = loop {
        let (name, data) = read_event(&mut connection);
        if name == "lost" {
            break data["reason"].clone();
        }
        if data["expiresInMs"].as_u64() < Some(1_600) && renewals < 5 {
            renewals += 1;
            assert_eq!(sidecar.call("POST", &renew, "").status, 200);
        }
    };

    assert_eq!((renewals, reason), (5, json!("not_renewed")));
    assert_eq!(read_event_name(&mut connection), "end");
    wait_until("the key is free", || !is_held(&sidecar, "k"));
}

#[test]
fn several_keys_can_be_held_by_one_stream() {
    let sidecar = TestSidecar::start();
    let mut connection = open_stream(&sidecar, "/v1/locks/p", "{\"keys\":[\"b\",\"a\"]}");
    let (name, grant) = read_event(&mut connection);
    assert_eq!(
        (&*name, &grant["grants"][0]["key"]),
        ("granted", &json!("a"))
    );
    assert!(is_held(&sidecar, "a") && is_held(&sidecar, "b"));

    drop(connection);
    wait_until("both are released", || {
        !is_held(&sidecar, "a") && !is_held(&sidecar, "b")
    });
}

#[test]
fn releasing_the_lease_by_id_ends_its_stream() {
    let sidecar = TestSidecar::start();
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", "");
    let (_, grant) = read_event(&mut connection);

    assert_eq!(release(&sidecar, &grant), 204);
    assert_eq!(read_event(&mut connection), ("released".into(), json!({})));
    assert_eq!(read_event_name(&mut connection), "end");
}

#[test]
fn the_changes_of_a_lease_can_be_watched() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "{\"ttl\":\"2s\"}");
    let path = format!("/v1/leases/{}/events", grant["leaseId"].as_str().unwrap());

    let mut connection = sidecar.connect();
    connection.send(format_request("GET", &path, "", ""));
    expect_stream_head(&mut connection);
    assert_eq!(
        read_event_name(&mut connection),
        "renewed",
        "the first event is the current state"
    );
    assert_eq!(read_event_name(&mut connection), "renewed");

    let mut other = sidecar.connect();
    other.send(format_request("GET", &path, ACCEPT_STREAM, ""));
    expect_stream_head(&mut other);
    drop(other);
    assert_eq!(read_event_name(&mut connection), "renewed");
    assert!(
        is_held(&sidecar, "k"),
        "closing a watch must not release the lease"
    );

    assert_eq!(release(&sidecar, &grant), 204);
    while read_event_name(&mut connection) != "released" {}
    assert_eq!(read_event_name(&mut connection), "end");
}

#[test]
fn a_drain_sends_lost() {
    let sidecar = TestSidecar::start();
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", "");
    assert_eq!(read_event_name(&mut connection), "granted");

    sidecar.signal(Signal::TERM);
    let (name, data) = read_event(&mut connection);
    assert_eq!((&*name, &data["reason"]), ("lost", &json!("draining")));
    assert_eq!(read_event_name(&mut connection), "end");

    assert_eq!(sidecar.wait_for_exit().code(), Some(0));
}

/// The owner may close its watch just as `lost` is sent, and then still relies on its expiry.
#[test]
fn a_watched_lease_keeps_its_key_after_lost_until_it_is_released() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/k", "{\"ttl\":\"1m\"}");
    let path = format!("/v1/leases/{}/events", grant["leaseId"].as_str().unwrap());
    let mut connection = sidecar.connect();
    connection.send(format_request("GET", &path, "", ""));
    expect_stream_head(&mut connection);

    sidecar.signal(Signal::TERM);
    while read_event_name(&mut connection) != "lost" {}

    // The sidecar exits as soon as it has freed the key.
    std::thread::sleep(Duration::from_millis(500));
    assert!(!sidecar.has_exited());
    assert_eq!(release(&sidecar, &grant), 410);
    assert_eq!(sidecar.wait_for_exit().code(), Some(0));
}

#[test]
fn http_1_0_gets_its_events_without_chunks() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    connection.send(
        "POST /v1/locks/p/k HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n",
    );

    assert_eq!(
        connection.read_head().unwrap().header("transfer-encoding"),
        None
    );
    assert!(
        connection
            .read_until(b"\n\n")
            .starts_with("event: granted\ndata: {\"leaseId\"")
    );
}

/// With `lease.idle`, the sidecar renews a lease only while its owner shows activity. An open
/// stream counts as activity.
#[test]
fn idle_limit_does_not_apply_while_a_stream_is_open() {
    let policy = DEFAULT_POLICY.replace("maxTtl: 5m", "maxTtl: 5m, idle: 4s");
    let sidecar = TestSidecar::start_with(&[("p", &policy)], |_| ());

    let mut held = open_stream(&sidecar, "/v1/locks/p/stream", "{\"ttl\":\"2s\"}");
    assert_eq!(read_event_name(&mut held), "granted");
    let grant = sidecar.acquire("p/forgotten", "{\"ttl\":\"2s\"}");
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());

    wait_until("the idle lease ends", || !is_held(&sidecar, "forgotten"));
    assert_eq!(sidecar.call("GET", &path, "").json()["reason"], "idle");
    assert!(is_held(&sidecar, "stream"));
}

/// A waiter raises the ttl of the hold, which is then renewed less often than the lease needs.
#[test]
fn a_stream_reports_a_later_expiry_in_time_although_its_hold_has_a_longer_ttl() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", r#"{"mode":"shared","ttl":"1m"}"#);
    let mut connection = open_stream(&sidecar, "/v1/locks/p/k", r#"{"mode":"shared","ttl":"2s"}"#);
    assert_eq!(read_event_name(&mut connection), "granted");

    for _ in 0..2 {
        assert!(!connection.is_silent_for(Duration::from_millis(1_700)));
        let (name, data) = read_event(&mut connection);
        assert_eq!(name, "renewed");
        assert!(data["expiresInMs"].as_u64() > Some(1_500), "{data}");
    }
}

#[test]
fn one_connection_serves_one_stream_after_another() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();

    for _ in 0..3 {
        connection.send(format_request("POST", "/v1/locks/p/k", ACCEPT_STREAM, ""));
        expect_stream_head(&mut connection);
        let (_, grant) = read_event(&mut connection);

        assert_eq!(release(&sidecar, &grant), 204);
        assert_eq!(read_event_name(&mut connection), "released");
        assert_ends_and_can_be_reused(&mut connection);
    }
}

/// A Unix socket is full after a few hundred events, and a blocked write of a response times out
/// after 10 s.
#[test]
#[ignore = "waits for the timeout of a write"]
fn an_owner_that_reads_nothing_keeps_its_lease() {
    let sidecar = start_with_unix_socket();
    let mut owner = RawConnection::connect_unix(&sidecar.socket_path());
    owner.send(format_request("POST", "/v1/locks/p/k", ACCEPT_STREAM, ""));
    expect_stream_head(&mut owner);
    let (_, grant) = read_event(&mut owner);

    // Each renewal causes an event.
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    let mut other = sidecar.connect();
    for _ in 0..1_500 {
        assert_eq!(
            other.call("POST", &format!("{lease}/renew"), "").status,
            200
        );
    }
    std::thread::sleep(Duration::from_secs(11));
    assert_eq!(other.call("GET", &lease, "").status, 200);

    drop(owner);
    wait_until("the lease is released", || {
        sidecar.call("GET", &lease, "").status == 410
    });
}
