//! Tests of the admin server over a real socket, the way a probe or a scraper uses it.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;

use tokio::task::JoinSet;

use super::*;
use crate::metrics::{BuildInfo, registry};

/// A running admin server and the handles that control it.
struct TestServer {
    address: SocketAddr,
    readiness: Readiness,
    stop: oneshot::Sender<()>,
    tasks: JoinSet<()>,
}

fn start_server() -> TestServer {
    let readiness = Readiness::new();
    let registry = registry(BuildInfo {
        component: "test",
        version: "0",
        revision: "0",
    })
    .unwrap();
    let admin = AdminState::new(readiness.clone(), registry);
    let status = || json!({"policies": 2});

    let server = AdminServer::bind("127.0.0.1:0".parse().unwrap(), admin).unwrap();
    let address = server.local_addr();
    assert_ne!(address.port(), 0);

    let (stop, stopped) = oneshot::channel::<()>();
    let mut tasks = JoinSet::new();
    tasks.spawn(server.run(status, async { drop(stopped.await) }));

    TestServer {
        address,
        readiness,
        stop,
        tasks,
    }
}

impl TestServer {
    /// Sends `request` verbatim on a new connection, and returns the whole response.
    async fn send_raw(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut response = Vec::new();
        // A server that closes with unread input resets the connection. Ignore that error and keep
        // the bytes that arrived before it.
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).unwrap()
    }

    async fn request(&self, method: &str, path: &str) -> String {
        self.send_raw(&format!("{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n"))
            .await
    }
}

fn body(response: &str) -> &str {
    let (_head, body) = response.split_once("\r\n\r\n").unwrap();
    body
}

#[tokio::test]
async fn all_four_endpoints_respond() {
    let server = start_server();
    let live = server.request("GET", "/livez").await;
    assert!(
        live.starts_with("HTTP/1.1 200 OK\r\n") && body(&live) == "ok\n",
        "{live}"
    );

    let metrics = server.request("GET", "/metrics").await;
    assert!(
        metrics.contains("content-type: text/plain; version=0.0.4"),
        "{metrics}"
    );
    assert!(
        metrics.contains("\npawl_build_info{component=\"test\""),
        "{metrics}"
    );

    let status = server.request("GET", "/status?verbose=1").await;
    assert!(
        status.contains("content-type: application/json\r\n"),
        "{status}"
    );
    assert_eq!(body(&status), r#"{"policies":2}"#);

    let head = server.request("HEAD", "/livez").await;
    assert!(
        head.contains("content-length: 3\r\n") && body(&head).is_empty(),
        "{head}"
    );
}

#[tokio::test]
async fn readiness_follows_its_latches() {
    let server = start_server();
    let latch = server.readiness.latch("policies");
    let concern = server.readiness.concern("policy/payments");
    concern.raise("no connection");

    let unready = server.request("GET", "/readyz").await;
    assert!(unready.starts_with("HTTP/1.1 503 "), "{unready}");
    assert!(
        body(&unready).contains(r#""waitingFor":["policies"]"#),
        "{unready}"
    );

    latch.release();
    let ready = server.request("GET", "/readyz").await;
    assert!(ready.starts_with("HTTP/1.1 200 "), "{ready}");
    assert!(
        body(&ready).contains("no connection"),
        "ready with a reason: {ready}"
    );

    server.readiness.drain();
    assert!(
        server
            .request("GET", "/readyz")
            .await
            .starts_with("HTTP/1.1 503 ")
    );
    assert!(
        server
            .request("GET", "/livez")
            .await
            .starts_with("HTTP/1.1 200 ")
    );
}

#[tokio::test]
async fn unsupported_and_malformed_requests_are_rejected() {
    let server = start_server();
    for method in ["POST", "PUT", "DELETE", "PATCH", "OPTIONS"] {
        let refused = server.request(method, "/status").await;
        assert!(refused.starts_with("HTTP/1.1 405 "), "{refused}");
        assert!(
            refused.contains("allow: GET, HEAD\r\n")
                && refused.contains("application/problem+json"),
            "{refused}"
        );
    }

    for path in ["/", "/v1/locks/p/k", "/livez/", "/LIVEZ", "//livez"] {
        let unknown = server.request("GET", path).await;
        assert!(
            unknown.starts_with("HTTP/1.1 404 ") && unknown.contains(r#""code":"not_found""#),
            "{unknown}"
        );
    }

    let many_headers = "x: y\r\n".repeat(MAX_HEADERS + 1);
    let refused = server
        .send_raw(&format!(
            "GET /livez HTTP/1.1\r\nHost: x\r\n{many_headers}\r\n"
        ))
        .await;
    assert!(refused.starts_with("HTTP/1.1 431 "), "{refused}");

    let large_value = "y".repeat(MAX_HEAD_BYTES);
    let refused = server
        .send_raw(&format!(
            "GET /livez HTTP/1.1\r\nHost: x\r\nX: {large_value}\r\n\r\n"
        ))
        .await;
    assert!(refused.starts_with("HTTP/1.1 431 "), "{refused}");

    assert!(
        server
            .send_raw("\u{16}\u{3}\u{1} tls hello\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 400 ")
    );
}

#[tokio::test]
async fn each_connection_serves_one_request() {
    let server = start_server();
    let two_requests = "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2);
    assert_eq!(
        server
            .send_raw(&two_requests)
            .await
            .matches("HTTP/1.1 ")
            .count(),
        1
    );
}

#[tokio::test]
async fn idle_connections_cannot_block_a_probe() {
    let server = start_server();
    let mut idle = Vec::new();
    for _ in 0..MAX_CONNECTIONS * 3 {
        idle.push(TcpStream::connect(server.address).await.unwrap());
    }

    let live = tokio::time::timeout(Duration::from_secs(4), server.request("GET", "/livez")).await;
    assert!(
        live.expect("the probe is served before the idle connections time out")
            .starts_with("HTTP/1.1 200 ")
    );

    let mut closed = 0;
    for stream in &mut idle {
        let mut byte = [0];
        let read = tokio::time::timeout(Duration::from_millis(5), stream.read(&mut byte)).await;
        closed += usize::from(read.is_ok());
    }
    assert!(
        closed >= MAX_CONNECTIONS * 2,
        "only {closed} idle connections were closed"
    );
}

#[tokio::test]
async fn a_slow_request_head_times_out() {
    let server = start_server();
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(b"GET /livez HT").await.unwrap();

    let mut response = Vec::new();
    let closed = tokio::time::timeout(HEAD_TIMEOUT * 2, stream.read_to_end(&mut response)).await;
    assert!(closed.is_ok(), "the server closes the connection");
}

#[tokio::test]
async fn the_server_shuts_down_with_connections_open() {
    let TestServer {
        address,
        stop,
        tasks: mut server,
        ..
    } = start_server();
    let idle = TcpStream::connect(address).await.unwrap();

    stop.send(()).unwrap();
    let joined = tokio::time::timeout(SHUTDOWN_GRACE * 10, server.join_next()).await;
    joined.expect("the server stops in time").unwrap().unwrap();

    // A process that another test is starting has a copy of the listener until it calls `exec`.
    let closed = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), closed)
        .await
        .expect("the port is free");
    drop(idle);
}
