//! The fate of a lease whose owner dies, depending on the kind of request.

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

/// Asks for a lease, and leaves its answer unread in the socket, so that closing it resets the connection.
fn unread_grant(sidecar: &Sidecar, key: &str, lines: &str) -> (TcpStream, Value) {
    let path = format!("/v1/locks/p/{key}");
    let (socket, answers) = unread(sidecar, &[request("POST", &path, lines, SHORT)], 1);
    (socket, answers[0].clone())
}

/// Sends requests at once, waits for this number of answers, and leaves them unread in the socket.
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

/// S4: no application may know the lease, so it is not renewed for ever, but it stands until the expiry in the answer.
#[test]
fn a_lease_whose_grant_was_never_read_ends_with_its_ttl() {
    let sidecar = Sidecar::start();
    let clock = Clock::system();
    for (key, lines) in [("kept", ""), ("closed", "Connection: close\r\n")] {
        let start = clock.now();
        let (socket, grant) = unread_grant(&sidecar, key, lines);
        drop(socket);
        let told = Duration::from_millis(grant["expiresInMs"].as_u64().unwrap());
        sidecar.eventually("it ends", |sidecar| !is_held(sidecar, key));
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

/// The ways in which an owner gets its lease by a second connection, while the first one is reset.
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
    assert!(is_held(&sidecar, "twice"), "the second may read its answer");
    drop(second);
    sidecar.eventually("it ends", |sidecar| !is_held(sidecar, "twice"));

    // The retry begins after the first connection was reset.
    drop(unread_grant(&sidecar, "late", "Idempotency-Key: b\r\n"));
    drop(unread_grant(&sidecar, "late", "Idempotency-Key: b\r\n"));
    sidecar.eventually("it ends", |sidecar| !is_held(sidecar, "late"));
}

/// The later requests were sent before the grant was written, so they do not show that it was read.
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
        sidecar.eventually("it ends", |sidecar| !is_held(sidecar, key));
    }
    // The second request waits while its caller dies.
    sidecar.acquire("p/held", "");
    let wait = request("POST", "/v1/locks/p/held", "", "{\"wait\":\"1m\"}");
    let three = request("POST", "/v1/locks/p/three", "", SHORT);
    let (socket, _) = unread(&sidecar, &[three, wait], 1);
    sidecar.eventually("it waits", |sidecar| sidecar.waiters("p") == 1);
    drop(socket);
    sidecar.eventually("it ends", |sidecar| !is_held(sidecar, "three"));
}

/// Most clients close their connections in order, or keep them in a pool for later requests.
#[test]
fn a_connection_that_is_closed_after_its_grant_was_read_ends_nothing() {
    let sidecar = Sidecar::start();
    sidecar.acquire("p/closed", SHORT);
    let mut pooled = sidecar.connect();
    assert_eq!(pooled.call("POST", "/v1/locks/p/pooled", SHORT).status, 200);
    pooled.send(request("GET", "/v1/locks/p/other", "", ""));
    sidecar.eventually("it was answered", |_| true);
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

/// Asks for a lease that is bound to this process, prints it, and lives until the process is killed.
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
        .expect("python3 runs: apt-get install python3");
    let mut answer = String::new();
    let said = holder.stdout.take().unwrap();
    BufReader::new(said).read_line(&mut answer).unwrap();
    assert_eq!(answer.trim(), "200");
    std::thread::sleep(Duration::from_millis(300));
    assert!(is_held(&sidecar, "k"), "its connection is not its life");
    let clock = Clock::system();
    holder.kill().unwrap();
    holder.wait().unwrap();
    let start = clock.now();
    sidecar.eventually("it is free", |sidecar| !is_held(sidecar, "k"));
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
    assert_eq!(sidecar.call("GET", &lease, "").status, 200, "we live");
    assert_eq!(sidecar.call("DELETE", &lease, "").status, 204);
}
