//! What happens to a lease when its owner dies, depending on how the lease was requested.
//!
//! A lease is *orphaned* if the connection was reset before its grant was read. The sidecar then
//! stops renewing it, until the owner uses it again.

use std::{io::Write, net::TcpStream, os::unix::net::UnixStream, time::Duration};

use pawl_fixtures::{
    sidecar::{
        TEST_TIMEOUT, TestSidecar, policy_dir_argument,
        raw::{RawConnection, format_request},
    },
    wait::wait_until,
};
use pawl_kit::clock::Clock;
use rustix::process::Signal;
use serde_json::Value;

const SHORT_TTL_BODY: &str = "{\"ttl\":\"2s\"}";

fn is_held(sidecar: &TestSidecar, key: &str) -> bool {
    sidecar
        .call("GET", &format!("/v1/locks/p/{key}"), "")
        .json()["held"]
        == true
}

/// Acquires a lease, but leaves the response unread in the socket. Closing the socket then resets
/// the connection, as if the owner had crashed.
fn acquire_without_reading(sidecar: &TestSidecar, key: &str, headers: &str) -> (TcpStream, Value) {
    let path = format!("/v1/locks/p/{key}");
    let (socket, responses) = send_without_reading(
        sidecar,
        &[format_request("POST", &path, headers, SHORT_TTL_BODY)],
        1,
    );
    (socket, responses[0].clone())
}

/// Sends pipelined requests, and waits for `response_count` responses. Returns their bodies, but
/// only peeks at them, so they stay unread in the socket.
fn send_without_reading(
    sidecar: &TestSidecar,
    requests: &[String],
    response_count: usize,
) -> (TcpStream, Vec<Value>) {
    let mut socket = TcpStream::connect(sidecar.address).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket.write_all(requests.concat().as_bytes()).unwrap();

    let mut buffer = [0; 4096];
    loop {
        let length =
            pawl_fixtures::sidecar::raw::retry_on_eintr(|| socket.peek(&mut buffer)).unwrap();
        let text = String::from_utf8_lossy(&buffer[..length]);
        let bodies = text.split("\r\n\r\n").skip(1);
        let bodies = bodies.map(|body| body.split("HTTP/1.1 ").next().unwrap());
        let responses: Vec<Value> = bodies
            .filter_map(|body| serde_json::from_str(body).ok())
            .collect();
        if responses.len() == response_count {
            return (socket, responses);
        }
    }
}

/// The application may never have learned of the lease, so the sidecar must not renew it
/// indefinitely. The lease still lasts until the expiry in the response.
#[test]
fn lease_whose_grant_was_never_read_expires_after_its_ttl() {
    let sidecar = TestSidecar::start();
    let clock = Clock::system();
    for (key, headers) in [("kept", ""), ("closed", "Connection: close\r\n")] {
        let start = clock.now();
        let (socket, grant) = acquire_without_reading(&sidecar, key, headers);
        drop(socket);

        let reported_expiry = Duration::from_millis(grant["expiresInMs"].as_u64().unwrap());
        wait_until("the lease ends", || !is_held(&sidecar, key));
        let held_for = clock.now().saturating_since(start);
        assert!(held_for >= reported_expiry, "{key}: {held_for:?}");
        assert!(held_for < Duration::from_secs(5), "{key}: {held_for:?}");
    }
}

#[test]
fn using_an_orphaned_lease_resumes_its_renewal() {
    let sidecar = TestSidecar::start();
    let (socket, grant) = acquire_without_reading(&sidecar, "k", "");
    drop(socket);
    std::thread::sleep(Duration::from_millis(300));

    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(sidecar.call("GET", &lease, "").status, 200);

    std::thread::sleep(Duration::from_secs(5));
    assert!(is_held(&sidecar, "k"), "renewed beyond its ttl");
}

/// An owner can get its lease through a second connection, either by retrying with the same
/// idempotency key or by using the lease id.
#[test]
fn lease_survives_a_reset_if_it_was_used_on_another_connection() {
    let sidecar = TestSidecar::start();
    let idempotency_header = "Idempotency-Key: a\r\n";

    let (first, grant) = acquire_without_reading(&sidecar, "retried", idempotency_header);
    let response = sidecar.connect().call_with_headers(
        "POST",
        "/v1/locks/p/retried",
        idempotency_header,
        SHORT_TTL_BODY,
    );
    assert_eq!(response.json()["leaseId"], grant["leaseId"]);
    drop(first);

    let (first, grant) = acquire_without_reading(&sidecar, "named", "");
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(sidecar.call("GET", &lease, "").status, 200);
    drop(first);

    std::thread::sleep(Duration::from_secs(5));
    for key in ["retried", "named"] {
        assert!(is_held(&sidecar, key), "{key}: renewed beyond its ttl");
    }
}

#[test]
fn a_lease_ends_when_every_connection_with_its_grant_was_reset() {
    let sidecar = TestSidecar::start();
    let idempotency_header = "Idempotency-Key: a\r\n";

    let (first, _) = acquire_without_reading(&sidecar, "twice", idempotency_header);
    let (second, _) = acquire_without_reading(&sidecar, "twice", idempotency_header);

    drop(first);
    std::thread::sleep(Duration::from_secs(3));
    assert!(
        is_held(&sidecar, "twice"),
        "the second connection may still read the grant"
    );

    drop(second);
    wait_until("the lease ends", || !is_held(&sidecar, "twice"));

    // Here the retry starts only after the first connection was reset.
    drop(acquire_without_reading(
        &sidecar,
        "late",
        "Idempotency-Key: b\r\n",
    ));
    drop(acquire_without_reading(
        &sidecar,
        "late",
        "Idempotency-Key: b\r\n",
    ));
    wait_until("the lease ends", || !is_held(&sidecar, "late"));
}

/// The later requests were sent before the sidecar wrote the grant, so they do not prove that the
/// caller has read it.
#[test]
fn pipelined_request_does_not_prove_that_an_earlier_grant_was_read() {
    let sidecar = TestSidecar::start();
    let requests = [
        format_request("POST", "/v1/locks/p/one", "", SHORT_TTL_BODY),
        format_request("POST", "/v1/locks/p/two", "", SHORT_TTL_BODY),
        format_request("GET", "/v1/locks/p/other", "", ""),
    ];

    drop(send_without_reading(&sidecar, &requests, 3));
    for key in ["one", "two"] {
        wait_until("the lease ends", || !is_held(&sidecar, key));
    }

    // The same applies if the second request is still waiting when the caller dies.
    sidecar.acquire("p/held", "");
    let wait_request = format_request("POST", "/v1/locks/p/held", "", "{\"wait\":\"1m\"}");
    let granted_request = format_request("POST", "/v1/locks/p/three", "", SHORT_TTL_BODY);
    let (socket, _) = send_without_reading(&sidecar, &[granted_request, wait_request], 1);
    wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);
    drop(socket);
    wait_until("the lease ends", || !is_held(&sidecar, "three"));
}

/// Most clients either close their connections gracefully, or keep them in a pool for later
/// requests.
#[test]
fn lease_survives_a_disconnect_after_its_grant_was_read() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/closed", SHORT_TTL_BODY);

    // The reset comes after a later request, which shows that the grant was read.
    let mut pooled = sidecar.connect();
    assert_eq!(
        pooled
            .call("POST", "/v1/locks/p/pooled", SHORT_TTL_BODY)
            .status,
        200
    );
    pooled.send(format_request("GET", "/v1/locks/p/other", "", ""));
    std::thread::sleep(Duration::from_millis(100));

    drop(pooled);
    std::thread::sleep(Duration::from_secs(5));
    assert!(is_held(&sidecar, "closed") && is_held(&sidecar, "pooled"));
}

/// The application crashes right after a grant, and its successor takes another key at once.
#[test]
fn a_restart_ends_a_lease_from_just_before_it_but_none_from_after_it() {
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/before", r#"{"ttl":"6s"}"#);
    std::thread::sleep(Duration::from_millis(10));
    let restarted = Clock::system().wall();
    // This ttl is shorter, so the lease outlives the other one only if it is renewed.
    sidecar.acquire("p/after", r#"{"ttl":"3s"}"#);

    let file = sidecar.temp_dir.path().join("policies/restarted");
    std::fs::write(file, restarted.to_string()).unwrap();

    wait_until("the lease ends", || !is_held(&sidecar, "before"));
    assert!(is_held(&sidecar, "after"), "renewed beyond its ttl");
}

pub(crate) fn start_with_unix_socket() -> TestSidecar {
    TestSidecar::start_with(
        &[("p", pawl_fixtures::sidecar::DEFAULT_POLICY)],
        |command| {
            let policies = policy_dir_argument(command);
            command
                .arg("--socket")
                .arg(policies.with_file_name("pawl.sock"));
        },
    )
}

/// The process lives on, but does not know of the lease, so it would never release it.
#[test]
fn a_grant_that_was_never_read_on_the_unix_socket_expires_after_its_ttl() {
    let sidecar = start_with_unix_socket();

    let mut socket = UnixStream::connect(sidecar.socket_path()).unwrap();
    let request = format_request("POST", "/v1/locks/p/k", "", SHORT_TTL_BODY);
    socket.write_all(request.as_bytes()).unwrap();
    wait_until("the key is held", || is_held(&sidecar, "k"));

    drop(socket);
    wait_until("the lease ends", || !is_held(&sidecar, "k"));
}

#[test]
fn the_lock_delay_follows_a_stream_that_ends_without_a_release() {
    let policy = "backend: {memory: {}}\nlease: {lockDelay: 1m}\n";
    let sidecar = TestSidecar::start_with(&[("p", policy)], |_| ());

    let mut stream = sidecar.connect();
    let accept = "Accept: text/event-stream\r\n";
    stream.send(format_request("POST", "/v1/locks/p/k", accept, ""));
    stream.read_until(b"leaseId");
    drop(stream);

    wait_until("the lock delay has begun", || {
        sidecar.call("GET", "/v1/locks/p/k", "").json()["reason"] == "lock_delay"
    });
}

/// On a Unix socket, a write fails at once if the caller has closed the connection.
#[test]
fn a_grant_whose_write_fails_expires_after_its_ttl() {
    let sidecar = start_with_unix_socket();
    let mut caller = RawConnection::connect_unix(&sidecar.socket_path());

    sidecar.signal(Signal::STOP);
    caller.send(format_request("POST", "/v1/locks/p/k", "", SHORT_TTL_BODY));
    drop(caller);
    sidecar.signal(Signal::CONT);

    wait_until("the key is held", || is_held(&sidecar, "k"));
    wait_until("the lease ends", || !is_held(&sidecar, "k"));
}

/// A grant that counted as delivered would keep the key for its ttl, or for the lock delay.
#[test]
fn an_empty_line_does_not_hide_a_disconnect_that_races_with_the_grant() {
    let policy = "backend: {memory: {}}\nlease: {lockDelay: 1m}\n";
    let sidecar = TestSidecar::start_with(&[("p", policy)], |_| ());
    let mut grant = sidecar.acquire("p/k", "");

    for headers in ["", "Accept: text/event-stream\r\n"] {
        let mut leaving = sidecar.connect();
        leaving.send(format_request(
            "POST",
            "/v1/locks/p/k",
            headers,
            r#"{"wait":"20s"}"#,
        ));
        wait_until("the caller is queued", || sidecar.waiter_count("p") == 1);

        // The sidecar sees the line first, and the socket stays readable from then on.
        leaving.send("\r\n");
        assert_eq!(sidecar.waiter_count("p"), 1);
        leaving.shutdown_write();

        let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
        assert_eq!(sidecar.call("DELETE", &lease, "").status, 204);
        grant = sidecar.acquire("p/k", r#"{"wait":"1s"}"#);
    }
}

#[test]
fn a_run_is_marked_although_its_owner_does_not_wait_for_the_response() {
    let sidecar = TestSidecar::start();
    let body = r#"{"occurrence":"monday","wait":"5s"}"#;
    let mut owner = sidecar.connect();
    let run = owner.call("POST", "/v1/once/p/job", body).json();
    let done = format!("/v1/leases/{}?done=true", run["leaseId"].as_str().unwrap());

    // The sidecar finds the request and the end of the connection at the same time.
    sidecar.signal(Signal::STOP);
    owner.send(format_request("DELETE", &done, "", ""));
    drop(owner);
    sidecar.signal(Signal::CONT);

    let repeated = sidecar.call("POST", "/v1/once/p/job", body);
    assert_eq!(repeated.problem_code(), "already_done");
}
