//! What happens to a lease when its owner dies, depending on how the lease was requested.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    process::{Command, Stdio},
    time::Duration,
};

use pawl_kit::clock::Clock;
use serde_json::Value;

use crate::{
    raw::{Raw, request},
    sidecar::{LONG, Sidecar},
};

const SHORT: &str = "{\"ttl\":\"1s\"}";

fn is_held(sidecar: &Sidecar, key: &str) -> bool {
    sidecar
        .call("GET", &format!("/v1/locks/p/{key}"), "")
        .json()["held"]
        == true
}

/// Acquires a lease, but leaves the response unread in the socket. Closing the socket then resets
/// the connection, as if the owner had crashed.
fn unread_grant(sidecar: &Sidecar, key: &str, lines: &str) -> (TcpStream, Value) {
    let path = format!("/v1/locks/p/{key}");
    let (socket, answers) = unread(sidecar, &[request("POST", &path, lines, SHORT)], 1);
    (socket, answers[0].clone())
}

/// Sends pipelined requests, and waits for `expected` responses. Returns their bodies, but only
/// peeks at them, so they stay unread in the socket.
fn unread(sidecar: &Sidecar, requests: &[String], expected: usize) -> (TcpStream, Vec<Value>) {
    let mut socket = TcpStream::connect(sidecar.address).unwrap();
    socket.set_read_timeout(Some(LONG)).unwrap();
    socket.write_all(requests.concat().as_bytes()).unwrap();

    let mut seen = [0; 4096];
    loop {
        let length = crate::raw::uninterrupted(|| socket.peek(&mut seen)).unwrap();
        let text = String::from_utf8_lossy(&seen[..length]);
        let bodies = text.split("\r\n\r\n").skip(1);
        let bodies = bodies.map(|body| body.split("HTTP/1.1 ").next().unwrap());
        let answers: Vec<Value> = bodies
            .filter_map(|body| serde_json::from_str(body).ok())
            .collect();
        if answers.len() == expected {
            return (socket, answers);
        }
    }
}

/// The application may never have learned of the lease, so the sidecar must not renew it
/// indefinitely. The lease still lasts until the expiry in the response.
#[test]
fn a_lease_whose_grant_was_never_read_ends_with_its_ttl() {
    let sidecar = Sidecar::start();
    let clock = Clock::system();
    for (key, lines) in [("kept", ""), ("closed", "Connection: close\r\n")] {
        let start = clock.now();
        let (socket, grant) = unread_grant(&sidecar, key, lines);
        drop(socket);

        let told = Duration::from_millis(grant["expiresInMs"].as_u64().unwrap());
        sidecar.eventually("the lease ends", |sidecar| !is_held(sidecar, key));
        let held = clock.now().saturating_since(start);
        assert!(held >= told, "{key}: {held:?}");
        assert!(held < Duration::from_secs(5), "{key}: {held:?}");
    }
}

#[test]
fn any_sign_of_life_starts_renewal_again() {
    let sidecar = Sidecar::start();
    let (socket, grant) = unread_grant(&sidecar, "k", "");
    drop(socket);
    std::thread::sleep(Duration::from_millis(300));

    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(sidecar.call("GET", &lease, "").status, 200);

    std::thread::sleep(Duration::from_millis(2_500));
    assert!(is_held(&sidecar, "k"), "renewed beyond its ttl");
}

/// An owner can get its lease through a second connection, either by retrying with the same
/// idempotency key or by using the lease id.
#[test]
fn the_reset_of_one_connection_ends_no_lease_that_is_known_on_another() {
    let sidecar = Sidecar::start();
    let keyed = "Idempotency-Key: a\r\n";

    let (first, grant) = unread_grant(&sidecar, "retried", keyed);
    let answer = sidecar
        .connect()
        .call_with("POST", "/v1/locks/p/retried", keyed, SHORT);
    assert_eq!(answer.json()["leaseId"], grant["leaseId"]);
    drop(first);

    let (first, grant) = unread_grant(&sidecar, "named", "");
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(sidecar.call("GET", &lease, "").status, 200);
    drop(first);

    std::thread::sleep(Duration::from_millis(2_500));
    for key in ["retried", "named"] {
        assert!(is_held(&sidecar, key), "{key}: renewed beyond its ttl");
    }
}

#[test]
fn a_lease_ends_when_every_connection_with_its_grant_was_reset() {
    let sidecar = Sidecar::start();
    let keyed = "Idempotency-Key: a\r\n";

    let (first, _) = unread_grant(&sidecar, "twice", keyed);
    let (second, _) = unread_grant(&sidecar, "twice", keyed);

    drop(first);
    std::thread::sleep(Duration::from_millis(1_500));
    assert!(
        is_held(&sidecar, "twice"),
        "the second connection may still read the grant"
    );

    drop(second);
    sidecar.eventually("the lease ends", |sidecar| !is_held(sidecar, "twice"));

    // Here the retry starts only after the first connection was reset.
    drop(unread_grant(&sidecar, "late", "Idempotency-Key: b\r\n"));
    drop(unread_grant(&sidecar, "late", "Idempotency-Key: b\r\n"));
    sidecar.eventually("the lease ends", |sidecar| !is_held(sidecar, "late"));
}

/// The later requests were sent before the sidecar wrote the grant, so they do not prove that the
/// caller has read it.
#[test]
fn a_pipelined_request_is_no_sign_that_the_grant_before_it_was_read() {
    let sidecar = Sidecar::start();
    let requests = [
        request("POST", "/v1/locks/p/one", "", SHORT),
        request("POST", "/v1/locks/p/two", "", SHORT),
        request("GET", "/v1/locks/p/other", "", ""),
    ];

    drop(unread(&sidecar, &requests, 3));
    for key in ["one", "two"] {
        sidecar.eventually("the lease ends", |sidecar| !is_held(sidecar, key));
    }

    // The same applies if the second request is still waiting when the caller dies.
    sidecar.acquire("p/held", "");
    let wait = request("POST", "/v1/locks/p/held", "", "{\"wait\":\"1m\"}");
    let three = request("POST", "/v1/locks/p/three", "", SHORT);
    let (socket, _) = unread(&sidecar, &[three, wait], 1);
    sidecar.eventually("the caller is queued", |sidecar| sidecar.waiters("p") == 1);
    drop(socket);
    sidecar.eventually("the lease ends", |sidecar| !is_held(sidecar, "three"));
}

/// Most clients either close their connections gracefully, or keep them in a pool for later
/// requests.
#[test]
fn a_connection_that_is_closed_after_its_grant_was_read_ends_nothing() {
    let sidecar = Sidecar::start();
    sidecar.acquire("p/closed", SHORT);

    // The reset comes after a later request, which shows that the grant was read.
    let mut pooled = sidecar.connect();
    assert_eq!(pooled.call("POST", "/v1/locks/p/pooled", SHORT).status, 200);
    pooled.send(request("GET", "/v1/locks/p/other", "", ""));
    std::thread::sleep(Duration::from_millis(100));

    drop(pooled);
    std::thread::sleep(Duration::from_millis(2_500));
    assert!(is_held(&sidecar, "closed") && is_held(&sidecar, "pooled"));
}

fn with_socket() -> Sidecar {
    Sidecar::with(&[("p", crate::sidecar::POLICY)], |command| {
        let policies = std::path::PathBuf::from(command.get_args().nth(1).unwrap());
        command
            .arg("--socket")
            .arg(policies.with_file_name("pawl.sock"));
    })
}

/// A Python script that acquires a lease with `"bind": "process"`, prints the status, closes the
/// connection, and runs until it is killed.
const HOLDER: &str = "\
import http.client, socket, sys
class Connection(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(sys.argv[1])
connection = Connection('localhost')
connection.request('POST', '/v1/locks/p/k', '{\"bind\":\"process\"}', {'Content-Type': 'application/json'})
print(connection.getresponse().status, flush=True)
connection.close()
sys.stdin.read()
";

#[test]
fn a_lease_that_is_bound_to_a_process_ends_with_it() {
    let sidecar = with_socket();
    let mut holder = Command::new("python3")
        .args(["-c", HOLDER])
        .arg(sidecar.socket())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("this test needs python3: apt-get install python3");

    let mut answer = String::new();
    let said = holder.stdout.take().unwrap();
    BufReader::new(said).read_line(&mut answer).unwrap();
    assert_eq!(answer.trim(), "200");

    std::thread::sleep(Duration::from_millis(300));
    assert!(
        is_held(&sidecar, "k"),
        "the lease must outlive the connection"
    );

    let clock = Clock::system();
    holder.kill().unwrap();
    holder.wait().unwrap();
    let start = clock.now();

    sidecar.eventually("the key is free", |sidecar| !is_held(sidecar, "k"));
    let took = clock.now().saturating_since(start);
    assert!(took < Duration::from_millis(100), "{took:?}");
}

#[test]
fn a_process_is_known_on_the_unix_socket_alone() {
    let sidecar = with_socket();
    let bound = "{\"bind\":\"process\"}";

    let refused = sidecar.call("POST", "/v1/locks/p/k", bound);
    assert_eq!((refused.status, &*refused.code()), (422, "invalid_field"));
    assert_eq!(refused.json()["field"], "bind");

    let mut own = Raw::connect_unix(&sidecar.socket());
    let grant = own.call("POST", "/v1/locks/p/k", bound).json();
    let unknown = own.call("POST", "/v1/locks/p/k", "{\"bind\":\"thread\"}");
    assert_eq!(unknown.status, 422);

    drop(own);
    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    assert_eq!(
        sidecar.call("GET", &lease, "").status,
        200,
        "this process is still alive"
    );
    assert_eq!(sidecar.call("DELETE", &lease, "").status, 204);
}
