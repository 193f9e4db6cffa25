//! Tests the server over real sockets, with a self-signed certificate.

use std::net::SocketAddr;

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{PrivatePkcs8KeyDer, ServerName},
    server::ResolvesServerCertUsingSni,
    sign::CertifiedKey,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::oneshot,
    task::JoinSet,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::*;
use crate::inject::fixtures::{admission_review, config, minimal_pod};

const SERVER_NAME: &str = "pawl-webhook.pawl.svc";
/// A connection limit that the tests do not reach.
const AMPLE_CONNECTIONS: usize = 8;

/// A running webhook server, and what a client needs to connect to it.
struct TestServer {
    address: SocketAddr,
    roots: RootCertStore,
    registry: Registry,
    large_reviews: Arc<Semaphore>,
    stop: Option<oneshot::Sender<()>>,
    task: JoinSet<()>,
}

impl TestServer {
    async fn start(max_connections: usize) -> Self {
        let generated = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
        let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key.into()).unwrap();
        let mut resolver = ResolvesServerCertUsingSni::new();
        let certified = CertifiedKey::new(vec![generated.cert.der().clone()], key);
        resolver.add(SERVER_NAME, certified).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(generated.cert.der().clone()).unwrap();

        let registry = Registry::new();
        let mut webhook = WebhookServer::new(config(), &registry).unwrap();
        webhook.max_connections = max_connections;
        let large_reviews = Arc::clone(&webhook.large_reviews);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let mut task = JoinSet::new();
        let tls = server_config(Arc::new(resolver));
        task.spawn(webhook.serve(listener, tls, async {
            let _ = stopped.await;
        }));

        Self {
            address,
            roots,
            registry,
            large_reviews,
            stop: Some(stop),
            task,
        }
    }

    async fn connect(&self) -> TlsStream<TcpStream> {
        self.connect_from([127, 0, 0, 1]).await
    }

    async fn connect_from(&self, source: [u8; 4]) -> TlsStream<TcpStream> {
        let mut tls = ClientConfig::builder_with_provider(pawl_kit::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(self.roots.clone())
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((source, 0).into()).unwrap();
        let stream = socket.connect(self.address).await.unwrap();
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        let connector = TlsConnector::from(Arc::new(tls));
        connector.connect(name, stream).await.unwrap()
    }

    /// Sends one request on a new connection, and returns the status and the body.
    async fn call(&self, head: &str, body: &[u8]) -> (u16, Value) {
        let mut stream = self.connect().await;
        let length = body.len();
        let head = format!(
            "{head}\r\nHost: {SERVER_NAME}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();

        // The write may fail, because the server can respond and close the connection before it has
        // received the whole body.
        let _ = stream.write_all(body).await;
        read_response(&mut stream).await
    }

    /// Returns the number of reviews that the metric counts for `result`.
    fn review_count(&self, result: &str) -> u64 {
        let families = self.registry.gather();
        let family = families
            .iter()
            .find(|f| f.name() == crate::inject::ADMISSIONS_METRIC)
            .unwrap();
        let metrics = family.get_metric().iter();
        let mut found = metrics.filter(|m| m.get_label()[0].value() == result);
        let value = found.next().unwrap().get_counter().get_value();
        value.to_string().parse().unwrap()
    }

    async fn shut_down(&mut self) {
        self.stop.take();
        while self.task.join_next().await.is_some() {}
    }
}

/// Reads until the server closes or resets the connection, and returns the status and the JSON
/// body. The status is 0 if there was no response.
async fn read_response(stream: &mut TlsStream<TcpStream>) -> (u16, Value) {
    let mut out = Vec::new();
    let mut chunk = [0; 4096];
    while let Ok(read @ 1..) = stream.read(&mut chunk).await {
        out.extend_from_slice(&chunk[..read]);
    }

    let text = String::from_utf8(out).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).unwrap_or("0").parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or_default())
}

const POST_HEAD: &str = "POST /inject?timeout=5s HTTP/1.1\r\nContent-Type: application/json";

fn valid_review() -> Vec<u8> {
    admission_review(&minimal_pod()).to_string().into_bytes()
}

async fn is_closed(stream: &mut TlsStream<TcpStream>) -> bool {
    !matches!(stream.read(&mut [0; 16]).await, Ok(1..))
}

#[tokio::test]
async fn reviews_are_handled_and_counted() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;

    let (status, body) = server.call(POST_HEAD, &valid_review()).await;
    assert_eq!((status, &body["response"]["allowed"]), (200, &json!(true)));

    let mut denied = minimal_pod();
    denied["metadata"]["annotations"]["pawl.dev/port"] = "0".into();
    let denied = admission_review(&denied).to_string();
    let (status, body) = server.call(POST_HEAD, denied.as_bytes()).await;
    assert_eq!((status, &body["response"]["allowed"]), (200, &json!(false)));

    assert_eq!(
        (
            server.review_count("patched"),
            server.review_count("denied")
        ),
        (1, 1)
    );
    server.shut_down().await;
}

#[tokio::test]
async fn invalid_requests_get_a_problem_response() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let large = vec![b' '; MAX_BODY_BYTES + 1];
    let plain_text_head = "POST /inject HTTP/1.1\r\nContent-Type: text/plain";

    for (head, body, status, code) in [
        (POST_HEAD, &b"{"[..], 400, "invalid_review"),
        (POST_HEAD, b"{}", 400, "invalid_review"),
        (POST_HEAD, &large, 413, "body_too_large"),
        (plain_text_head, b"{}", 415, "unsupported_media_type"),
        (
            "POST /inject HTTP/1.1",
            b"{}",
            415,
            "unsupported_media_type",
        ),
        ("GET /inject HTTP/1.1", b"", 405, "method_not_allowed"),
        ("POST / HTTP/1.1", b"", 404, "not_found"),
        ("GET /livez HTTP/1.1", b"", 404, "not_found"),
    ] {
        let (actual_status, problem) = server.call(head, body).await;
        assert_eq!(
            (actual_status, &problem["code"]),
            (status, &json!(code)),
            "{head}"
        );
    }

    // Requests with the wrong path or method are not counted.
    assert_eq!(server.review_count("invalid"), 5);
    server.shut_down().await;
}

/// A problem response has no permit, so it must be small.
#[tokio::test]
async fn a_problem_does_not_quote_a_long_value() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let body = json!({"request": "x".repeat(100_000), "tooManyValues": vec![0; 40_000]});

    let (status, problem) = server.call(POST_HEAD, body.to_string().as_bytes()).await;

    let length = problem.to_string().len();
    assert_eq!(status, 400);
    assert!(length < 1000, "{length} bytes");
    server.shut_down().await;
}

#[tokio::test]
async fn an_endless_body_is_refused_at_the_maximum_size() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let mut stream = server.connect().await;
    let head = format!("{POST_HEAD}\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();

    let chunk = format!("10000\r\n{}\r\n", " ".repeat(0x10000));
    let mut sent = 0;
    while sent < 4 * MAX_BODY_BYTES && stream.write_all(chunk.as_bytes()).await.is_ok() {
        sent += 0x10000;
    }

    let (status, _) = read_response(&mut stream).await;
    // The response can be lost, because the rest of the body arrives at a closed socket and resets
    // the connection.
    assert!(status == 413 || status == 0, "{status}");
    while server.review_count("invalid") < 1 {
        tokio::task::yield_now().await;
    }
    server.shut_down().await;
}

#[tokio::test]
async fn slow_clients_get_a_timeout_or_are_disconnected() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let mut slow = server.connect().await;
    let mut silent = TcpStream::connect(server.address).await.unwrap();
    let mut buffer = [0; 1];
    let partial_request = format!("{POST_HEAD}\r\nHost: x\r\nContent-Length: 100\r\n\r\n{{");
    slow.write_all(partial_request.as_bytes()).await.unwrap();

    let ((status, problem), silent_read) = timeout(READ_TIMEOUT * 3, async {
        tokio::join!(read_response(&mut slow), silent.read(&mut buffer))
    })
    .await
    .expect("the server should time out both clients");

    assert_eq!((status, &problem["code"]), (408, &json!("body_timeout")));
    assert!(!matches!(silent_read, Ok(1..)));
    server.shut_down().await;
}

/// API servers keep idle connections for 90 s, and a review fails if it is sent just as the webhook
/// closes the connection.
#[tokio::test]
async fn idle_connections_stay_open_for_as_long_as_api_servers_keep_them() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let mut stream = server.connect().await;

    for _ in 0..2 {
        let request = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut response = [0; 1024];
        let read = stream.read(&mut response).await.unwrap();
        assert!(response[..read].starts_with(b"HTTP/1.1 404"), "{read}");

        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(90)).await;
        tokio::time::resume();
    }

    server.shut_down().await;
}

#[tokio::test]
async fn idle_connections_do_not_delay_a_review() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let mut oldest = server.connect().await;
    let mut idle = Vec::new();
    for _ in 0..3 * AMPLE_CONNECTIONS {
        idle.push(TcpStream::connect(server.address).await.unwrap());
    }

    // Without making room, the server would wait for the handshakes to time out.
    let response = timeout(READ_TIMEOUT / 2, server.call(POST_HEAD, &valid_review())).await;
    assert_eq!(response.unwrap().0, 200);
    assert!(is_closed(&mut oldest).await);

    drop(idle);
    server.shut_down().await;
}

#[tokio::test]
async fn large_bodies_are_limited_for_each_address_and_in_total() {
    let mut server = TestServer::start(2 * AMPLE_CONNECTIONS).await;
    let large = [valid_review(), vec![b' '; 100_000]].concat();
    let mut stalled = Vec::new();
    let mut stall_from = async |source| {
        for _ in 0..MAX_LARGE_REVIEWS {
            let mut stream = server.connect_from(source).await;
            let head = format!("{POST_HEAD}\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            stalled.push(stream);
        }
        assert_eq!(server.call(POST_HEAD, &valid_review()).await.0, 200);
    };

    stall_from([127, 0, 0, 2]).await;
    let response = timeout(READ_TIMEOUT / 2, server.call(POST_HEAD, &large)).await;
    assert_eq!(response.unwrap().0, 200);

    stall_from([127, 0, 0, 3]).await;
    let mut call = Box::pin(server.call(POST_HEAD, &large));
    let early = timeout(Duration::from_millis(300), &mut call).await;
    assert!(early.is_err(), "the body was read without a permit");
    stalled.clear();
    assert_eq!(call.await.0, 200);

    server.shut_down().await;
}

#[tokio::test]
async fn a_large_response_to_a_small_request_needs_a_permit() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    // The patch repeats each list for both spellings of the variable.
    let variables = json!([{"name": "NO_PROXY", "value": "x".repeat(15_000)}]);
    let containers = ["a", "b", "c"].map(|name| json!({"name": name, "env": variables}));
    let mut pod = minimal_pod();
    pod["spec"]["containers"] = json!(containers);
    let review = admission_review(&pod).to_string().into_bytes();

    server.large_reviews.forget_permits(MAX_LARGE_REVIEWS);
    let (status, problem) = server.call(POST_HEAD, &review).await;
    assert_eq!((status, &problem["code"]), (503, &json!("overloaded")));

    server.large_reviews.add_permits(1);
    let (status, body) = server.call(POST_HEAD, &review).await;
    assert_eq!((status, &body["response"]["allowed"]), (200, &json!(true)));
    server.shut_down().await;
}

#[tokio::test]
async fn an_incomplete_request_head_does_not_lock_out_other_clients() {
    let max_connections = 1;
    let mut server = TestServer::start(max_connections).await;
    let mut stuck = server.connect().await;
    stuck.write_all(b"POST /inject HTTP/1.1\r\n").await.unwrap();

    let response = timeout(DRAIN_TIMEOUT * 2, server.call(POST_HEAD, &valid_review())).await;
    let (status, _) = response.unwrap();
    assert_eq!(status, 200);
    assert!(is_closed(&mut stuck).await);
    server.shut_down().await;
}

#[tokio::test]
async fn pending_reviews_complete_during_shutdown() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let mut idle = server.connect().await;
    let mut busy = server.connect().await;
    let review = valid_review();
    let head = format!(
        "{POST_HEAD}\r\nHost: x\r\nContent-Length: {}\r\n\r\n",
        review.len()
    );
    busy.write_all(head.as_bytes()).await.unwrap();
    busy.write_all(&review[..10]).await.unwrap();

    // A response on a later connection shows that the server has processed everything that was sent
    // before.
    let (status, _) = server.call(POST_HEAD, &review).await;
    assert_eq!(status, 200);

    // Dropping the sender starts the shutdown.
    server.stop.take();
    assert!(is_closed(&mut idle).await);
    while TcpStream::connect(server.address).await.is_ok() {
        tokio::task::yield_now().await;
    }

    busy.write_all(&review[10..]).await.unwrap();
    let (status, body) = read_response(&mut busy).await;
    assert_eq!((status, &body["response"]["allowed"]), (200, &json!(true)));

    timeout(READ_TIMEOUT, server.shut_down())
        .await
        .expect("shutdown should have nothing left to wait for");
}

#[tokio::test]
async fn a_stalled_review_does_not_block_shutdown() {
    let mut server = TestServer::start(AMPLE_CONNECTIONS).await;
    let mut stuck = server.connect().await;
    let head = format!("{POST_HEAD}\r\nHost: x\r\nContent-Length: 100\r\n\r\n{{");
    stuck.write_all(head.as_bytes()).await.unwrap();

    timeout(DRAIN_TIMEOUT * 2, server.shut_down())
        .await
        .expect("shutdown should finish after the drain timeout");
    assert!(is_closed(&mut stuck).await);
}
