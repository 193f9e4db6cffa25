//! Request bodies: their fields, types, lengths and encodings.

use std::time::Duration;

use pawl_fixtures::sidecar::{
    DEFAULT_POLICY, TestSidecar,
    raw::{HttpResponse, RawConnection, format_request},
};

const PATH: &str = "/v1/locks/p/k";
const MAX_BODY_BYTES: usize = 32 * 1024;
const MAX_OWNER_BYTES: usize = 128;

/// Sends an acquire with a raw body. `content_type` is a complete header line, or empty for none.
fn send_body(sidecar: &TestSidecar, content_type: &str, body: &[u8]) -> HttpResponse {
    let length = body.len();
    let head = format!(
        "POST {PATH} HTTP/1.1\r\nHost: localhost\r\n{content_type}Content-Length: {length}\r\n\r\n"
    );
    sidecar
        .connect()
        .send([head.as_bytes(), body].concat())
        .read_response()
}

/// Sends a JSON body that must be rejected, and returns the status and the problem code.
fn send_invalid_json(sidecar: &TestSidecar, body: impl AsRef<[u8]>) -> (u16, String) {
    let response = send_body(sidecar, "Content-Type: application/json\r\n", body.as_ref());
    (response.status, response.problem_code())
}

#[test]
fn missing_or_unsupported_content_type_is_415() {
    let sidecar = TestSidecar::start();
    for line in [
        "",
        "Content-Type: text/plain\r\n",
        "Content-Type: application/x-www-form-urlencoded\r\n",
        "Content-Type: application/jsonp\r\n",
        "Content-Type: text/plain; charset=application/json\r\n",
        "Content-Type: application/json\r\nContent-Encoding: gzip\r\n",
    ] {
        let response = send_body(&sidecar, line, b"{}");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (415, "unsupported_media_type"),
            "{line}"
        );
    }

    // The first accepted request acquires the key, so the later ones find it held (423).
    for line in [
        "Content-Type: application/json\r\n",
        "Content-Type: Application/JSON; charset=UTF-8\r\n",
    ] {
        assert!(
            matches!(send_body(&sidecar, line, b"{}").status, 200 | 423),
            "{line}"
        );
    }

    assert!(
        matches!(sidecar.call("POST", PATH, "").status, 200 | 423),
        "an empty body needs no content type"
    );
}

/// Some clients declare ISO-8859-1 by default, whatever the body is.
#[test]
fn a_body_is_read_as_utf_8_whatever_its_charset() {
    let sidecar = TestSidecar::start();
    for charset in ["ISO-8859-1", "latin1", "us-ascii", "utf8", "\"UTF-16\""] {
        let line = format!("Content-Type: application/json; charset={charset}\r\n");
        let grant = send_body(&sidecar, &line, r#"{"owner":"Zoë"}"#.as_bytes());
        assert_eq!(grant.status, 200, "{charset}");

        let lease = format!("/v1/leases/{}", grant.json()["leaseId"].as_str().unwrap());
        assert_eq!(sidecar.call("GET", &lease, "").json()["owner"], "Zoë");
        assert_eq!(sidecar.call("DELETE", &lease, "").status, 204);

        let refusal = send_body(&sidecar, &line, b"{\"owner\":\"Zo\xeb\"}");
        assert_eq!(refusal.problem_code(), "invalid_json");
        assert!(refusal.body.contains("not valid UTF-8"), "{refusal:?}");
    }
}

#[test]
fn invalid_json_is_400() {
    let sidecar = TestSidecar::start();
    for body in [
        &b"{"[..],
        b"{\"ttl\":\"1s\"",
        b"{} {}",
        b"{}x",
        b"{\"owner\":\"\xff\xfe\"}",
        b"{\"owner\":\"\\ud800\"}",
        b"{\"ttl\":NaN}",
        b"{\"ttl\":Infinity}",
        b"{'ttl':'1s'}",
        b"\0",
        b" ",
    ] {
        assert_eq!(
            send_invalid_json(&sidecar, body),
            (400, "invalid_json".into()),
            "{body:?}"
        );
    }
}

#[test]
fn truncated_body_is_400() {
    let sidecar = TestSidecar::start();
    for body in [
        "Content-Length: 9\r\n\r\n{\"a\"",
        "Transfer-Encoding: chunked\r\n\r\n5\r\n{}",
    ] {
        let head = format!(
            "POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{body}"
        );
        let mut connection = sidecar.connect();
        let response = connection.send(head).shutdown_write().read_response();
        assert_eq!(
            (response.status, &*response.problem_code()),
            (400, "malformed_request")
        );
        connection.assert_closed();
    }
}

#[test]
fn non_object_and_deeply_nested_bodies_are_4xx() {
    let sidecar = TestSidecar::start();
    assert_eq!(
        send_invalid_json(&sidecar, "[]"),
        (422, "invalid_field".into())
    );
    assert_eq!(
        send_invalid_json(&sidecar, "true"),
        (422, "invalid_field".into())
    );

    let nested_lists = "[".repeat(2_000) + &"]".repeat(2_000);
    let nested_objects = "{\"ttl\":".repeat(500) + "1" + &"}".repeat(500);
    for nested in [nested_lists, nested_objects] {
        let (status, _) = send_invalid_json(&sidecar, nested);
        assert!(matches!(status, 400 | 422));
    }
}

#[test]
fn invalid_ttl_is_422_with_the_field_the_limit_and_an_example() {
    let sidecar = TestSidecar::start();
    for (ttl, hint) in [
        ("\"-1s\"", "digits before each unit"),
        ("\"0s\"", "shorter than 100ms"),
        ("\"99ms\"", "shorter than 100ms"),
        ("\"6m\"", "exceeds the policy's lease.maxTtl (5m)"),
        ("\"soon\"", "digits before each unit"),
        ("\"\"", "empty"),
        ("\"1.5\"", "unit"),
        ("10", "integer `10`, expected a string"),
        ("[\"1s\"]", "sequence, expected a string"),
    ] {
        let response = sidecar.call("POST", PATH, &format!("{{\"ttl\":{ttl}}}"));
        assert_eq!(
            (response.status, &*response.problem_code()),
            (422, "invalid_field"),
            "{ttl}"
        );

        let body = response.json();
        assert_eq!(body["field"], "ttl");
        let detail = body["detail"].as_str().unwrap();
        assert!(
            detail.contains(hint) && detail.contains("for example, use \"10s\""),
            "{ttl}: {detail}"
        );
    }
}

#[test]
fn a_wait_above_the_policys_maximum_is_422() {
    let sidecar = TestSidecar::start();
    let response = sidecar.call("POST", PATH, "{\"wait\":\"61s\"}");
    assert_eq!(
        (response.status, &*response.problem_code()),
        (422, "invalid_field")
    );
    let body = response.json();
    assert_eq!(body["field"], "wait");
    assert!(
        body["detail"]
            .as_str()
            .unwrap()
            .contains("exceeds the policy's acquire.maxWait (1m)"),
        "{body}"
    );

    // The policy limits `maxHold` in the same way.
    let policy = DEFAULT_POLICY.replace("maxTtl: 5m", "maxTtl: 5m, maxHold: 10m");
    let sidecar = TestSidecar::start_with(&[("p", &policy)], |_| ());
    let response = sidecar.call("POST", PATH, "{\"maxHold\":\"24h\"}");
    assert_eq!(response.json()["field"], "maxHold", "{response:?}");
}

#[test]
fn invalid_owner_mode_and_renew_are_422() {
    let sidecar = TestSidecar::start();
    for (body, field) in [
        ("{\"owner\":\"\"}", "owner"),
        ("{\"owner\":\"a\\nb\"}", "owner"),
        ("{\"owner\":7}", "owner"),
        ("{\"mode\":\"both\"}", "mode"),
        ("{\"mode\":\"EXCLUSIVE\"}", "mode"),
        ("{\"renew\":true}", "renew"),
    ] {
        let response = sidecar.call("POST", PATH, body);
        assert_eq!(
            (response.status, &*response.problem_code()),
            (422, "invalid_field"),
            "{body}"
        );
        assert_eq!(response.json()["field"], field);
    }

    let long_owner = format!("{{\"owner\":\"{}\"}}", "x".repeat(MAX_OWNER_BYTES + 1));
    assert_eq!(sidecar.call("POST", PATH, &long_owner).status, 422);
}

#[test]
fn unknown_and_duplicate_fields_are_422() {
    let sidecar = TestSidecar::start();
    for (body, code, field) in [
        ("{\"tll\":\"1s\"}", "unknown_field", "tll"),
        ("{\"TTL\":\"1s\"}", "unknown_field", "TTL"),
        ("{\"keys\":[\"a\"]}", "unknown_field", "keys"),
        ("{\"occurrence\":\"a\"}", "unknown_field", "occurrence"),
        ("{\"keep\":\"1s\"}", "unknown_field", "keep"),
        ("{\"keys\":null}", "unknown_field", "keys"),
        ("{\"occurrence\":null}", "unknown_field", "occurrence"),
        ("{\"keep\":null}", "unknown_field", "keep"),
        ("{\"keep\":5}", "unknown_field", "keep"),
        ("{\"\":1}", "unknown_field", ""),
        ("{\"ttl\":\"1s\",\"ttl\":\"1s\"}", "duplicate_field", "ttl"),
        (
            "{\"ttl\":\"1s\",\"\\u0074tl\":\"2s\"}",
            "duplicate_field",
            "ttl",
        ),
    ] {
        let response = sidecar.call("POST", PATH, body);
        assert_eq!(
            (response.status, &*response.problem_code()),
            (422, code),
            "{body}"
        );
        assert_eq!(response.json()["field"], field);
    }
}

#[test]
fn a_body_over_32_kib_is_413_before_it_is_read() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    let head = format!(
        "POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 32769\r\n\r\n"
    );
    let response = connection.send(head).read_response();
    assert_eq!(
        (response.status, &*response.problem_code()),
        (413, "body_too_large")
    );
    assert_eq!(response.header("connection"), Some("close"));
    connection.shutdown_write().assert_closed();

    // The limit is exact.
    let padding = " ".repeat(MAX_BODY_BYTES - "{\"owner\":\"a\"}".len());
    let largest = format!("{{\"owner\":\"a\"{padding}}}");
    assert_eq!(sidecar.call("POST", PATH, &largest).status, 200);
    let response = sidecar.call("POST", PATH, &(largest + " "));
    assert_eq!(response.status, 413);
}

/// The request has the maximum number of keys. Each has the maximum length, and about half of its
/// bytes are written as JSON escapes.
#[test]
fn largest_multi_key_request_fits_the_body_limit() {
    let sidecar = TestSidecar::start();
    let path = "/v1/locks/p";
    let keys: Vec<String> = (0..64)
        .map(|n| format!("{n:02}{}", "\\u00e9".repeat(60) + &"k".repeat(131)))
        .collect();
    let body = format!("{{\"keys\":[\"{}\"]}}", keys.join("\",\""));

    assert!(body.len() > 31_000, "{}", body.len());
    let response = sidecar.call("POST", path, &body);
    assert_eq!(response.status, 200, "{}", response.body);
}

#[test]
fn endless_chunked_body_is_413_and_closes_the_connection() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    connection.send(format!("POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"));
    let chunk = format!("40\r\n{}\r\n", " ".repeat(64));

    let mut sent = 0;
    while connection.try_send(&chunk) {
        sent += chunk.len();
        assert!(sent < 64 << 20, "the sidecar never stops reading");
        // After 600 chunks of 64 bytes, the body is over the limit.
        if sent == 600 * chunk.len() {
            let response = connection.read_response();
            assert_eq!(
                (response.status, &*response.problem_code()),
                (413, "body_too_large")
            );
        }
    }
    assert!(sent >= 600 * chunk.len(), "closed before the 413 was read");
}

#[test]
fn chunked_body_can_be_followed_by_another_request() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    let head = format!(
        "POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"
    );
    let body = "9\r\n{\"owner\":\r\n4\r\n\"me\"\r\n1\r\n}\r\n0\r\n\r\n";

    connection.send(head + body + &format_request("GET", PATH, "", ""));
    assert_eq!(connection.read_response().status, 200);
    assert_eq!(connection.read_response().json()["owner"], "me");

    // Send the same body again, one byte at a time.
    let head = "POST /v1/locks/p/other HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n";
    for byte in (head.to_owned() + body).bytes() {
        connection.send([byte]);
    }
    assert_eq!(connection.read_response().status, 200);
    assert_eq!(
        connection.call("GET", "/v1/locks/p/other", "").json()["owner"],
        "me"
    );
}

#[test]
fn slowly_sent_body_is_408() {
    let sidecar = TestSidecar::start();
    for framing in [
        "Content-Length: 100\r\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\n5\r\n",
    ] {
        let mut connection = sidecar.connect();
        connection.send(format!(
            "POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{framing}"
        ));

        let mut sent = 0;
        while sent < 8 && connection.is_silent_for(Duration::from_secs(1)) {
            connection.try_send(" ");
            sent += 1;
        }
        assert!((4..8).contains(&sent), "closed after {sent} s");
    }

    // `is_silent_for` has consumed the first byte of the responses above, so check the response on
    // a new connection.
    let mut connection = sidecar.connect();
    connection.send(format!(
        "POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n"
    ));
    let response = connection.read_response();
    assert_eq!(
        (response.status, &*response.problem_code()),
        (408, "request_timeout")
    );
    connection.shutdown_write().assert_closed();
}

#[test]
fn expect_100_continue_is_supported() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    connection.send(format!("POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n"));
    assert_eq!(
        connection.read_until(b"\r\n\r\n"),
        "HTTP/1.1 100 Continue\r\n\r\n"
    );
    assert_eq!(connection.send("{}").read_response().status, 200);

    let too_large = format!(
        "POST {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 50000\r\nExpect: 100-continue\r\n\r\n"
    );
    assert_eq!(
        sidecar.connect().send(too_large).read_response().status,
        413,
        "no `100 Continue` for a body that would be rejected"
    );

    let unknown = format!("POST {PATH} HTTP/1.1\r\nHost: localhost\r\nExpect: tea\r\n\r\n");
    let response = sidecar.connect().send(unknown).read_response();
    assert_eq!(
        (response.status, &*response.problem_code()),
        (417, "expectation_failed")
    );
}

#[test]
fn calls_without_a_body_accept_only_an_empty_object() {
    let sidecar = TestSidecar::start();
    for (method, path, status) in [
        ("GET", PATH, 200),
        ("GET", "/v1/locks/p", 200),
        ("DELETE", "/v1/leases/x", 404),
        ("GET", "/v1/leases/x", 404),
    ] {
        let call = |body| RawConnection::connect(sidecar.address).call(method, path, body);
        assert_eq!(call("{}").status, status, "{method} {path}");
        let response = call("{\"ttl\":\"1s\"}");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (400, "malformed_request"),
            "{method} {path}"
        );
    }
}

#[test]
fn null_is_treated_as_an_absent_field() {
    let sidecar = TestSidecar::start();
    let all_null =
        "{\"ttl\":null,\"wait\":null,\"owner\":null,\"mode\":null,\"renew\":null,\"maxHold\":null}";
    let grant = sidecar.acquire("p/null", all_null);
    assert_eq!(
        (&grant["ttlMs"], &grant["mode"]),
        (&10_000.into(), &"exclusive".into())
    );

    let renew = format!("/v1/leases/{}/renew", grant["leaseId"].as_str().unwrap());
    assert_eq!(sidecar.call("POST", &renew, "{\"ttl\":null}").status, 200);

    // A required field must not be null.
    for (path, body, field) in [
        ("/v1/locks/p", "{\"keys\":null}", "keys"),
        ("/v1/locks/p", "{\"keys\":[null]}", "keys"),
        ("/v1/breaks/p/k", "{\"fencingToken\":null}", "fencingToken"),
    ] {
        let response = sidecar.call("POST", path, body);
        assert_eq!(
            (response.status, &response.json()["field"]),
            (422, &field.into())
        );
    }
}

#[test]
fn chunk_extensions_trailers_and_identity_encoding_are_ignored() {
    let sidecar = TestSidecar::start();
    let head = "POST /v1/locks/p/chunks HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Encoding: identity\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n";
    let body = "e;name=\"v\"\r\n{\"owner\":\"me\"}\r\n0\r\nX-Sum: 1\r\n\r\n";

    let mut connection = sidecar.connect();
    connection.send(head.to_owned() + body);
    assert_eq!(connection.read_response().status, 200);
    let key = connection.call("GET", "/v1/locks/p/chunks", "").json();
    assert_eq!(key["owner"], "me");
}
