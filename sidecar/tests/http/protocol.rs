//! How the API uses HTTP: malformed, slow, pipelined and oversized requests.

use std::time::Duration;

use pawl_fixtures::{
    sidecar::{
        TestSidecar,
        raw::{HttpResponse, RawConnection, format_request},
    },
    wait::wait_until,
};

/// Sends a request that must be rejected, and returns the status and the problem code. Asserts that
/// the sidecar then closes the connection.
fn send_rejected(sidecar: &TestSidecar, bytes: &str) -> (u16, String) {
    let mut connection = sidecar.connect();
    let response = connection.send(bytes).read_response();
    let code = response.problem_code();

    assert_eq!(response.header("connection"), Some("close"), "{bytes:?}");
    connection.shutdown_write().assert_closed();

    (response.status, code)
}

/// Sends a request that hyper itself must reject, and returns the status. Asserts that the
/// connection is then closed.
fn send_malformed(sidecar: &TestSidecar, bytes: impl AsRef<[u8]>) -> u16 {
    let mut connection = sidecar.connect();
    let response = connection.send(bytes).read_response();

    connection.assert_closed();
    response.status
}

/// Returns a valid `GET` request with these additional header lines.
fn request_with_headers(headers: &str) -> String {
    format!("GET /v1/locks/p HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n")
}

#[test]
fn a_wrong_method_is_405_with_allow() {
    let sidecar = TestSidecar::start();
    for (path, allowed) in [
        ("/v1/locks/p", "GET, POST"),
        ("/v1/locks/p/k", "GET, POST"),
        ("/v1/leases/x", "GET, DELETE"),
        ("/v1/leases/x/renew", "POST"),
        ("/v1/leases/x/events", "GET"),
        ("/v1/breaks/p/k", "POST"),
    ] {
        for method in [
            "GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "get", "BREW",
        ] {
            if allowed.split(", ").any(|known| known == method) {
                continue;
            }

            let response = sidecar.call(method, path, "");
            assert_eq!(
                (response.status, &*response.problem_code()),
                (405, "method_not_allowed"),
                "{method} {path}"
            );
            assert_eq!(response.header("allow"), Some(allowed));
        }

        let mut connection = sidecar.connect();
        let head = connection
            .send(format_request("HEAD", path, "", ""))
            .read_head()
            .unwrap();
        assert_eq!((head.status, head.header("allow")), (405, Some(allowed)));

        // A response to `HEAD` has no body, so the next response must follow immediately.
        assert_eq!(connection.call("GET", "/v1/locks/p", "").status, 200);
    }
}

#[test]
fn common_mistakes_are_pointed_to_the_right_endpoint() {
    let sidecar = TestSidecar::start();
    for (method, path, expected) in [
        ("GET", "/metrics", "on the admin port"),
        ("DELETE", "/v1/locks/p/k", "DELETE /v1/leases/{leaseId}"),
        ("DELETE", "/v1/locks/p", "DELETE /v1/leases/{leaseId}"),
    ] {
        let body = sidecar.call(method, path, "").body;
        assert!(body.contains(expected), "{method} {path}: {body}");
    }
}

#[test]
fn an_unknown_path_is_404() {
    let sidecar = TestSidecar::start();
    for path in [
        "/",
        "/v1",
        "/v1/",
        "/v1/leases",
        "/v1/leases/x/",
        "/v1/leases/x/y",
        "/v2/locks/p",
        "/V1/locks/p",
        "//v1/locks/p",
        "/metrics",
        "/livez",
    ] {
        let response = sidecar.call("GET", path, "");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (404, "unknown_path"),
            "{path}"
        );
    }

    let response = sidecar.call("POST", "/v1/locks/nope/k", "");
    assert_eq!(
        (response.status, &*response.problem_code()),
        (404, "unknown_policy")
    );
    assert_eq!(response.json()["policies"], serde_json::json!(["p"]));

    for policy in ["", "%70", "P", "../p", "p%2F"] {
        assert_eq!(
            sidecar
                .call("GET", &format!("/v1/locks/{policy}"), "")
                .status,
            404,
            "{policy}"
        );
    }
}

/// These options existed before the first release. A caller that still relies on one must find out.
#[test]
fn removed_options_are_refused_and_change_nothing() {
    let sidecar = TestSidecar::start();
    let grant = sidecar.acquire("p/held", "");
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());

    let confirmed_release = format!("{lease}?confirm=true");
    let bind = r#"{"bind":"process"}"#;
    for (method, path, body, code) in [
        ("DELETE", &*confirmed_release, "", "invalid_parameter"),
        ("POST", "/v1/locks/p/free", bind, "unknown_field"),
        ("POST", "/v1/once/p/free", bind, "unknown_field"),
        ("POST", "/v1/fences/p/held", "", "unknown_path"),
    ] {
        assert_eq!(sidecar.call(method, path, body).problem_code(), code);
    }

    assert_eq!(sidecar.call("GET", &lease, "").status, 200);
    assert_eq!(sidecar.call("POST", "/v1/locks/p/free", "").status, 200);
}

#[test]
fn unknown_query_parameters_are_400() {
    let sidecar = TestSidecar::start();
    for (method, path) in [
        ("GET", "/v1/locks/p?x=1"),
        ("GET", "/v1/locks/p?key=%ff"),
        ("POST", "/v1/locks/p/k?ttl=1s"),
        ("DELETE", "/v1/leases/x?gaveUp=yes"),
        ("DELETE", "/v1/leases/x?gaveUp=true&x=1"),
        ("DELETE", "/v1/leases/x?done"),
        ("DELETE", "/v1/leases/x?done=true&done=true"),
        ("DELETE", "/v1/leases/x?done=true&keep=soon"),
        ("DELETE", "/v1/leases/x?done=false&keep=1s"),
        ("DELETE", "/v1/leases/x?wait=1s"),
        ("DELETE", "/v1/once/p/k?wait=-1s"),
        ("DELETE", "/v1/once/p/k?run=a"),
        ("POST", "/v1/once/p/k?keep=1s"),
    ] {
        let response = sidecar.call(method, path, "");
        assert_eq!(
            (response.status, &*response.problem_code()),
            (400, "invalid_parameter"),
            "{path}"
        );
    }

    assert_eq!(sidecar.call("GET", "/v1/locks/p?", "").status, 200);
}

#[test]
fn missing_duplicate_and_foreign_hosts_are_rejected() {
    let sidecar = TestSidecar::start();
    let send_with_headers = |headers: &str| {
        send_rejected(
            &sidecar,
            &format!("GET /v1/locks/p HTTP/1.1\r\n{headers}\r\n"),
        )
    };

    let malformed = (400, "malformed_request".to_owned());
    assert_eq!(send_with_headers(""), malformed);
    assert_eq!(
        send_with_headers("Host: localhost\r\nHost: localhost\r\n"),
        malformed
    );
    assert_eq!(send_with_headers("Host: local host\r\n"), malformed);

    let port = sidecar.address.port();
    for foreign in [
        "example.com".to_owned(),
        format!("example.com:{port}"),
        "example.com:8080".into(),
        "localhost.example.com:8080".into(),
        "127.0.0.1.example.com".into(),
        "localhost:8080.example.com".into(),
        "localhost:example.com:8080".into(),
        "[::1].example.com".into(),
        "0.0.0.0:8080".into(),
        format!("10.0.0.1:{port}"),
    ] {
        assert_eq!(
            send_with_headers(&format!("Host: {foreign}\r\n")),
            (421, "misdirected_request".into()),
            "{foreign}"
        );
    }

    for allowed_host in [
        "localhost".to_owned(),
        format!("localhost:{port}"),
        format!("127.0.0.1:{port}"),
        format!("[::1]:{port}"),
        "[::1]".into(),
        // `kubectl port-forward 8080:4600` passes on the port that its caller has used.
        "localhost:8080".into(),
        "127.0.0.1:8080".into(),
        "127.0.0.2:8080".into(),
        "[::1]:8080".into(),
    ] {
        let bytes = format!("GET /v1/locks/p HTTP/1.1\r\nHost: {allowed_host}\r\n\r\n");
        assert_eq!(
            sidecar.connect().send(bytes).read_response().status,
            200,
            "{allowed_host}"
        );
    }
}

#[test]
fn request_target_that_is_not_a_path_is_400() {
    let sidecar = TestSidecar::start();
    for target in [
        "http://localhost/v1/locks/p",
        "https://localhost/v1/locks/p",
        "*",
        "localhost:80",
    ] {
        let bytes = format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert_eq!(
            send_rejected(&sidecar, &bytes),
            (400, "malformed_request".into()),
            "{target}"
        );
    }
}

#[test]
fn browsers_are_refused() {
    let sidecar = TestSidecar::start();
    for line in [
        "Origin: http://localhost\r\n",
        "Origin: null\r\n",
        "Sec-Fetch-Site: none\r\n",
        "ORIGIN:\r\n",
    ] {
        assert_eq!(
            send_rejected(&sidecar, &request_with_headers(line)),
            (403, "browser_refused".into()),
            "{line}"
        );
    }
}

#[test]
fn malformed_http_is_400_and_closes_the_connection() {
    let sidecar = TestSidecar::start();
    for headers in [
        "Content-Length: 2\r\nContent-Length: 3\r\n",
        "Transfer-Encoding: gzip\r\n",
        "Transfer-Encoding: gzip, chunked\r\n",
        "A: b\0c\r\n",
        "A: b\r\n c\r\n",
        "A : b\r\n",
    ] {
        let status = send_malformed(&sidecar, request_with_headers(headers));
        assert_eq!(status, 400, "{headers:?}");
    }

    let tls_hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03";
    assert_eq!(send_malformed(&sidecar, tls_hello), 400);
    let http2_preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    sidecar.connect().send(http2_preface).assert_closed();
}

/// A proxy that goes by `Content-Length` would take the second request for a part of the body.
#[test]
fn no_request_can_be_smuggled_behind_an_ambiguous_body() {
    let sidecar = TestSidecar::start();
    let smuggled = format_request("POST", "/v1/locks/p/k", "", "");
    let body = format!("0\r\n\r\n{smuggled}");
    let length = format!("Content-Length: {}\r\n", body.len());
    let chunked = "Transfer-Encoding: chunked\r\n";

    for framing in [format!("{length}{chunked}"), format!("{chunked}{length}")] {
        let mut connection = sidecar.connect();
        connection
            .send(request_with_headers(&framing) + &body)
            .read_response();
        connection.assert_closed();
    }
    sidecar.acquire("p/k", "");
}

/// hyper 1.12.0 took the line feed and the next request's head for a trailer, and then ran that
/// request's body as a request.
#[test]
fn no_request_can_be_smuggled_behind_a_bare_line_feed_after_the_last_chunk() {
    let sidecar = TestSidecar::start();
    let close = "Connection: close\r\n";
    let smuggled = format_request("POST", "/v1/locks/p/k", close, "");
    let first = request_with_headers("Transfer-Encoding: chunked\r\n") + "0\r\n\n";
    let second = format_request("POST", "/v1/locks/p/other", close, &smuggled);

    let mut connection = sidecar.connect();
    connection.send(first + &second);
    while connection.try_read_response().is_some() {}

    sidecar.acquire("p/k", "");
}

#[test]
fn too_many_or_too_long_headers_are_431() {
    let sidecar = TestSidecar::start();
    for headers in [
        "A: b\r\n".repeat(64),
        format!("A: {}\r\n", "x".repeat(16 * 1024)),
    ] {
        assert_eq!(
            send_malformed(&sidecar, request_with_headers(&headers)),
            431
        );
    }

    // Together with `Host`, these are exactly the 64 headers that are allowed.
    assert_eq!(
        sidecar
            .connect()
            .send(request_with_headers(&"A: b\r\n".repeat(63)))
            .read_response()
            .status,
        200
    );

    // The size limit also applies before the header is complete.
    let unterminated = format!(
        "GET / HTTP/1.1\r\nHost: localhost\r\nA: {}",
        "x".repeat(17 * 1024)
    );
    assert_eq!(send_malformed(&sidecar, unterminated), 431);
}

/// `pawl` reads a response until the connection closes.
#[test]
fn http_1_0_connection_is_closed_after_the_response() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    connection.send("GET /v1/locks/p HTTP/1.0\r\nHost: localhost\r\n\r\n");

    assert_eq!(connection.read_response().status, 200);
    connection.assert_closed();
}

#[test]
fn incomplete_headers_time_out_after_5_seconds() {
    let sidecar = TestSidecar::start();
    let mut unused = sidecar.connect();
    let mut used = sidecar.connect();
    assert_eq!(used.call("GET", "/v1/locks/p", "").status, 200);
    used.send("\r\n");

    // Further bytes do not restart the timeout.
    let mut slow = sidecar.connect();
    slow.send("GET /v1/locks/p HTTP/1.1\r\nHost: loc");
    let mut seconds = 0;
    while seconds < 15 && slow.is_silent_for(Duration::from_secs(1)) {
        slow.try_send("a");
        seconds += 1;
    }
    assert!((4..15).contains(&seconds), "closed after {seconds} s");
    slow.assert_closed();

    // The timeout does not apply to connections that have not begun a request.
    assert!(unused.is_silent_for(Duration::from_millis(500)));
    assert!(used.is_silent_for(Duration::from_millis(500)));
}

#[test]
fn a_thousand_pipelined_requests_are_answered_in_order() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    let requests: String = (0..1_000)
        .map(|n| format_request("POST", &format!("/v1/locks/p/k{n}"), "", ""))
        .collect();
    let address = sidecar.address;

    let responses = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut writer = RawConnection::connect(address);
            // A second connection sends the same requests, in pieces that ignore request
            // boundaries.
            for piece in requests.as_bytes().chunks(37) {
                writer.send(piece);
            }
            for _ in 0..1_000 {
                // The two connections compete for the keys, so either may find a key held (423).
                assert!(matches!(writer.read_response().status, 200 | 423));
            }
        });
        connection.send(&requests);
        (0..1_000)
            .map(|_| connection.read_response())
            .collect::<Vec<HttpResponse>>()
    });

    for (n, response) in responses.iter().enumerate() {
        let body = response.json();
        assert_eq!(body["key"], format!("k{n}"), "{response:?}");
    }
}

#[test]
fn requests_before_a_malformed_one_still_get_responses() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    connection.send(
        format_request("POST", "/v1/locks/p/a", "", "")
            + &format_request("GET", "/v1/locks/p/a", "", "")
            + "GET / HTTP/1.1\r\nHost : x\r\n\r\n"
            + &format_request("GET", "/v1/locks/p", "", ""),
    );

    assert_eq!(connection.read_response().status, 200);
    assert_eq!(connection.read_response().json()["held"], true);
    assert_eq!(connection.read_response().status, 400);
    connection.shutdown_write().assert_closed();
}

#[test]
fn pipelined_request_does_not_overtake_a_waiting_one() {
    let sidecar = TestSidecar::start();
    let lease = sidecar.acquire("p/k", "")["leaseId"]
        .as_str()
        .unwrap()
        .to_owned();
    let mut connection = sidecar.connect();
    connection.send(
        format_request("POST", "/v1/locks/p/k", "", "{\"wait\":\"30s\"}")
            + &format_request("GET", "/v1/locks/p/other", "", ""),
    );

    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);
    assert!(connection.is_silent_for(Duration::from_millis(200)));

    assert_eq!(
        sidecar
            .call("DELETE", &format!("/v1/leases/{lease}"), "")
            .status,
        204
    );
    assert_eq!(connection.read_response().json()["key"], "k");
    assert_eq!(connection.read_response().json()["held"], false);
}

#[test]
fn an_empty_line_before_a_request_is_ignored() {
    let sidecar = TestSidecar::start();
    let mut connection = sidecar.connect();
    connection.send("\r\n").send(
        format_request("GET", "/v1/locks/p", "", "")
            + "\r\n"
            + &format_request("GET", "/v1/locks/p", "", ""),
    );
    assert_eq!(connection.read_response().status, 200);
    assert_eq!(connection.read_response().status, 200);

    // The empty line may be split across two packets.
    connection.send("\r");
    assert!(connection.is_silent_for(Duration::from_millis(50)));
    connection.send("\n");
    assert!(connection.is_silent_for(Duration::from_millis(50)));
    connection.send(format_request("GET", "/v1/locks/p", "", ""));
    assert_eq!(connection.read_response().status, 200);
}

#[test]
fn responses_have_a_date_and_forbid_caching() {
    let sidecar = TestSidecar::start();
    let response = sidecar.call("GET", "/v1/locks/p", "");
    assert_eq!(response.header("cache-control"), Some("no-store"));
    let date = response.header("date").unwrap();
    assert!(date.ends_with(" GMT") && date.len() == 29, "{date}");
    assert_eq!(response.header("server"), None);
}

#[test]
fn problems_include_the_trace_id() {
    let sidecar = TestSidecar::start();
    let id = "4bf92f3577b34da6a3ce929d0e0e4736";
    let parent = format!("traceparent: 00-{id}-00f067aa0ba902b7-01\r\n");
    let response = sidecar
        .connect()
        .call_with_headers("GET", "/v1/locks/nope", &parent, "");
    assert_eq!(response.json()["traceId"], id);

    // Two `traceparent` headers are ignored.
    let duplicated = sidecar.connect().call_with_headers(
        "GET",
        "/v1/locks/nope",
        &(parent.clone() + &parent),
        "",
    );
    assert!(duplicated.json().get("traceId").is_none(), "{duplicated:?}");

    let response = sidecar.call("GET", "/v1/locks/nope", "");
    assert!(response.json().get("traceId").is_none());
}
