//! Tests of leases and clients whose runtime is blocked or gone, with a scripted sidecar.
//!
//! The tests do not drive their runtime outside of `block_on`, so nothing that they observe there
//! can come from a task.

#![expect(
    clippy::unwrap_used,
    reason = "a test fails by panicking, also in its helpers"
)]

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use pawl_client::{Client, Lease};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

/// How long anything may take that should happen at once.
const TIMEOUT: Duration = Duration::from_secs(30);

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn start_sidecar() -> (TcpListener, Client) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let builder = Client::builder().url(url).retry_for(Duration::ZERO);
    (listener, builder.build().unwrap())
}

fn accept(listener: &TcpListener) -> TcpStream {
    let (connection, _) = listener.accept().unwrap();
    connection.set_nodelay(true).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    connection
}

/// Reads an acquire, whose body is a flat JSON object, and writes `response`.
fn respond(connection: &mut TcpStream, response: &str) {
    let mut byte = [0];
    while byte != *b"}" {
        connection.read_exact(&mut byte).unwrap();
    }
    connection.write_all(response.as_bytes()).unwrap();
}

/// Formats an event as a chunk. Its data has the fields of all events that the tests send.
fn event(name: &str, expires_in_ms: u64) -> String {
    let data = serde_json::json!({
        "leaseId": "id", "key": "k", "fencingToken": 1, "ttlMs": 60_000, "reason": "not_owner",
        "expiresInMs": expires_in_ms, "validUntil": "9000-01-01T00:00:00Z",
    });
    let text = format!("event: {name}\ndata: {data}\n\n");
    format!("{:x}\r\n{text}\r\n", text.len())
}

/// Returns a lease that lasts for a minute, and the sidecar's end of its stream.
fn acquire(runtime: &Runtime) -> (Lease, TcpStream) {
    let (listener, client) = start_sidecar();
    let sidecar = std::thread::spawn(move || {
        let mut stream = accept(&listener);
        let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
        respond(&mut stream, &format!("{head}{}", event("granted", 60_000)));
        stream
    });

    let lease = runtime.block_on(client.lock("k").into_future()).unwrap();
    (lease, sidecar.join().unwrap())
}

fn wait_until(condition: impl Fn() -> bool) {
    let interval = TIMEOUT / 3000;
    let is_met = (0..3000).any(|_| {
        std::thread::sleep(interval);
        condition()
    });
    assert!(is_met, "the condition never became true");
}

#[test]
fn a_blocked_runtime_hides_neither_a_renewal_nor_a_loss() {
    let runtime = runtime();
    let (lease, mut stream) = acquire(&runtime);

    write!(stream, "{}", event("renewed", 3_600_000)).unwrap();
    wait_until(|| lease.remaining() > Duration::from_mins(30));

    write!(stream, "{}", event("lost", 0)).unwrap();
    wait_until(|| lease.check().is_err());
    assert_eq!(lease.check().unwrap_err().reason, "not_owner");
}

#[test]
fn a_leader_renews_only_while_its_runtime_runs() {
    let (listener, client) = start_sidecar();
    let sidecar = std::thread::spawn(move || {
        // With so little of the ttl left, the first renewal is due at once.
        let mut stream = accept(&listener);
        let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
        respond(&mut stream, &format!("{head}{}", event("granted", 47_000)));

        let mut request = [0; 24];
        accept(&listener).read_exact(&mut request).unwrap();
        (request, stream)
    });

    let campaign = client.lead("k").renew_by_client().run(async |lease| {
        std::thread::sleep(Duration::from_millis(300));
        assert!(!sidecar.is_finished(), "a blocked runtime has renewed");

        while !sidecar.is_finished() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        lease.check()
    });
    let result = runtime().block_on(async { tokio::time::timeout(TIMEOUT, campaign).await });

    assert_eq!(result, Ok(Ok(())));
    assert_eq!(&sidecar.join().unwrap().0, b"POST /v1/leases/id/renew");
}

#[test]
fn a_drop_closes_the_stream_without_the_runtime() {
    let runtime = runtime();
    let (lease, mut stream) = acquire(&runtime);

    drop(lease);
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

#[test]
fn a_lease_that_outlives_its_runtime_is_lost_but_keeps_its_key() {
    let (lease, mut stream) = acquire(&runtime());
    assert_eq!(lease.check().unwrap_err().reason, "disconnected");

    stream.set_nonblocking(true).unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
}

#[test]
fn the_end_of_its_runtime_wakes_a_task_that_awaits_the_loss_elsewhere() {
    let first = runtime();
    let (lease, _stream) = acquire(&first);

    let started_at = Instant::now();
    let (lost, ()) = runtime().block_on(async {
        let lost = tokio::time::timeout(TIMEOUT, lease.lost());
        tokio::join!(biased; lost, async { first.shutdown_background() })
    });
    assert_eq!(lost.unwrap().reason, "disconnected");

    // A timeout that expires polls its future first, which would find the loss too.
    assert!(started_at.elapsed() < TIMEOUT, "the task was not woken");
}

#[test]
fn an_idle_connection_outlives_its_runtime_but_not_its_client() {
    let (listener, client) = start_sidecar();
    let sidecar = std::thread::spawn(move || {
        let mut connection = accept(&listener);
        drop(listener);
        for _ in 0..2 {
            let held = "HTTP/1.1 423 Locked\r\ncontent-length: 2\r\n\r\n{}";
            respond(&mut connection, held);
        }
        connection.read(&mut [0]).unwrap()
    });

    for _ in 0..2 {
        let lease = runtime().block_on(client.try_lock("k").into_future());
        assert!(lease.unwrap().is_none());
    }
    drop(client);
    assert_eq!(sidecar.join().unwrap(), 0);
}

#[test]
fn a_request_on_an_idle_connection_does_not_wait_for_the_reactor() {
    let (listener, client) = start_sidecar();
    let sidecar = std::thread::spawn(move || {
        let mut connection = accept(&listener);
        let held = "HTTP/1.1 423 Locked\r\ncontent-length: 2\r\n\r\n{}";
        respond(&mut connection, held);
        connection
    });

    let runtime = runtime();
    let lease = runtime.block_on(client.try_lock("k").into_future());
    assert!(lease.unwrap().is_none());
    let mut connection = sidecar.join().unwrap();

    let _context = runtime.enter();
    let mut acquire = pin!(client.lock("k").into_future());
    let mut cx = Context::from_waker(Waker::noop());
    assert!(acquire.as_mut().poll(&mut cx).is_pending());

    let mut method = [0; 4];
    connection.read_exact(&mut method).unwrap();
    assert_eq!(&method, b"POST");
}
