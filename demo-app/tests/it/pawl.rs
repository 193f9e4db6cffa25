//! Tests of the demo's client for the sidecar, mostly against a fake server with canned responses.

use std::time::Duration;

use pawl_demo::clock;
use pawl_demo::pawl::{AcquireOptions, PawlClient, PawlError, StreamEvent};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;

use crate::support::{BankProcess, start_sidecar, wait_until};

/// A fake sidecar. On each connection it reads one request, waits for a delay, sends the next
/// canned response, and closes the connection.
struct FakeSidecar {
    address: String,
    requests: JoinSet<Vec<String>>,
}

impl FakeSidecar {
    async fn start(delay: Duration, responses: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());

        let mut server = JoinSet::new();
        server.spawn(async move {
            let mut requests = Vec::new();
            for response in responses {
                let (socket, _) = listener.accept().await.unwrap();
                requests.push(serve_one_request(socket, delay, &response).await);
            }
            requests
        });

        Self {
            address,
            requests: server,
        }
    }

    fn client(&self) -> PawlClient {
        PawlClient::new(&self.address, "accounts").unwrap()
    }

    /// Waits until all responses have been sent, and returns the requests that were received.
    async fn requests(mut self) -> Vec<String> {
        self.requests.join_next().await.unwrap().unwrap()
    }
}

/// Reads one request, sends `response` after `delay`, and closes the socket. Returns the request.
async fn serve_one_request(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    delay: Duration,
    response: &str,
) -> String {
    let mut request = Vec::new();
    loop {
        let mut bytes = [0; 4096];
        let n = socket.read(&mut bytes).await.unwrap();
        request.extend_from_slice(&bytes[..n]);
        let text = String::from_utf8_lossy(&request);
        let is_complete = text.split_once("\r\n\r\n").is_some_and(|(head, body)| {
            let length = head.lines().find_map(|line| {
                line.to_lowercase()
                    .strip_prefix("content-length: ")
                    .map(str::to_owned)
            });
            body.len() >= length.map_or(0, |line| line.parse().unwrap())
        });
        if is_complete || n == 0 {
            break;
        }
    }

    tokio::time::sleep(delay).await;
    socket.write_all(response.as_bytes()).await.unwrap();
    socket.shutdown().await.ok();
    String::from_utf8(request).unwrap()
}

fn http_response(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    )
}

fn grant_response(waited_ms: u64, expires_in_ms: u64) -> String {
    let body = json!({
        "leaseId": "l1",
        "policy": "accounts",
        "key": "account/ann",
        "fencingToken": 42,
        "mode": "exclusive",
        "ttlMs": 10_000,
        "expiresInMs": expires_in_ms,
        "validUntil": "2026-01-01T00:00:00Z",
        "waitedMs": waited_ms,
    });
    http_response("200 OK", &body.to_string())
}

const KEYS: &[&str] = &["account/ann"];

#[tokio::test]
async fn a_lease_deadline_counts_on_the_local_clock_from_before_the_request() {
    let delay = Duration::from_secs(1);
    let fake = FakeSidecar::start(delay, vec![grant_response(100, 1_250)]).await;

    let before = clock::now();
    let lease = fake
        .client()
        .acquire(KEYS, &AcquireOptions::default())
        .await
        .unwrap();

    assert_eq!(
        (lease.token(), lease.waited),
        (42, Duration::from_millis(100))
    );

    // The deadline is `waitedMs + expiresInMs` after the request was sent. The delay of the
    // response does not extend it.
    let lifetime = lease.deadline.duration_since(before);
    assert!(
        lifetime >= Duration::from_millis(1_350) && lifetime < Duration::from_secs(2),
        "{lifetime:?}"
    );

    tokio::time::sleep(lease.deadline.remaining()).await;
    assert!(!lease.is_held());
}

#[tokio::test]
async fn a_lease_that_expired_before_its_grant_arrives_is_not_held() {
    let fake = FakeSidecar::start(Duration::from_millis(120), vec![grant_response(0, 100)]).await;
    let lease = fake
        .client()
        .acquire(KEYS, &AcquireOptions::default())
        .await
        .unwrap();
    assert!(!lease.is_held());
}

#[tokio::test]
async fn a_missing_or_invalid_response_is_not_a_grant() {
    // The response is missing or truncated.
    for truncated in [
        "",
        "HTTP/1.1 200 OK\r\ncontent-length: 400\r\n\r\n{\"leaseId\":\"l1\",",
        "HTTP/1.1 200 OK\r\n",
    ] {
        let fake = FakeSidecar::start(Duration::ZERO, vec![truncated.to_owned()]).await;
        let error = fake
            .client()
            .acquire(KEYS, &AcquireOptions::default())
            .await
            .unwrap_err();
        assert!(
            matches!(error, PawlError::NoResponse(_)),
            "{truncated:?}: {error:?}"
        );
    }

    // The connection is refused.
    let unreachable = PawlClient::new("http://127.0.0.1:1", "accounts").unwrap();
    assert!(matches!(
        unreachable.acquire(KEYS, &AcquireOptions::default()).await,
        Err(PawlError::NoResponse(_))
    ));

    // The response is complete, but it is not a valid grant.
    for invalid in [
        "{}",
        "hello",
        r#"{"leaseId":"l1","key":"account/ann","fencingToken":1}"#,
    ] {
        let fake = FakeSidecar::start(Duration::ZERO, vec![http_response("200 OK", invalid)]).await;
        let error = fake
            .client()
            .acquire(KEYS, &AcquireOptions::default())
            .await
            .unwrap_err();
        assert!(
            matches!(error, PawlError::InvalidResponse(_)),
            "{invalid}: {error:?}"
        );
    }
}

#[tokio::test]
async fn a_release_reports_that_the_lock_had_been_lost() {
    let lost = http_response(
        "410 Gone",
        r#"{"code":"lease_lost","detail":"it is over","reason":"expired"}"#,
    );
    let fake = FakeSidecar::start(Duration::ZERO, vec![grant_response(0, 10_000), lost]).await;
    let pawl = fake.client();
    let lease = pawl
        .acquire(KEYS, &AcquireOptions::default())
        .await
        .unwrap();

    let error = pawl.release(&lease).await.unwrap_err();
    assert!(
        matches!(&error, PawlError::Lost { reason } if reason == "expired"),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_release_without_a_response_is_retried_with_the_same_idempotency_key() {
    let fake = FakeSidecar::start(
        Duration::ZERO,
        vec![
            grant_response(0, 10_000),
            String::new(),
            http_response("204 No Content", ""),
        ],
    )
    .await;
    let pawl = fake.client();
    let lease = pawl
        .acquire(KEYS, &AcquireOptions::default())
        .await
        .unwrap();

    pawl.release(&lease).await.unwrap();

    let requests = fake.requests().await;
    let key = |request: &str| {
        request
            .lines()
            .find(|line| line.starts_with("idempotency-key"))
            .unwrap()
            .to_owned()
    };
    assert!(
        requests[1].starts_with("DELETE /v1/leases/l1 HTTP/1.1\r\n"),
        "{}",
        requests[1]
    );
    assert_eq!(key(&requests[1]), key(&requests[2]));
}

#[tokio::test]
async fn requests_match_the_api() {
    let fake = FakeSidecar::start(
        Duration::ZERO,
        vec![
            grant_response(0, 9000),
            http_response("200 OK", r#"{"expiresInMs":9000}"#),
        ],
    )
    .await;
    let pawl = fake.client();
    let options = AcquireOptions {
        ttl: Some(Duration::from_secs(9)),
        wait: Some(Duration::from_millis(1500)),
        owner: Some("till 1".to_owned()),
        auto_renew: Some(false),
    };

    let mut lease = pawl.acquire(KEYS, &options).await.unwrap();

    let first_deadline = lease.deadline;
    tokio::time::sleep(Duration::from_millis(20)).await;
    pawl.renew(&mut lease).await.unwrap();
    assert!(lease.deadline > first_deadline);

    let requests = fake.requests().await;
    let (head, body) = requests[0].split_once("\r\n\r\n").unwrap();
    assert!(
        head.starts_with("POST /v1/locks/accounts/account/ann HTTP/1.1\r\n"),
        "{head}"
    );
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(
        body,
        json!({"ttl": "9s", "wait": "1500ms", "owner": "till 1", "renew": "manual"})
    );
    assert!(requests[1].starts_with("POST /v1/leases/l1/renew HTTP/1.1\r\n"));
}

#[tokio::test]
async fn the_bearer_token_is_read_from_the_token_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let fake = FakeSidecar::start(
        Duration::ZERO,
        vec![grant_response(0, 9000), grant_response(0, 9000)],
    )
    .await;
    let pawl = fake.client().with_token_file(Some(file.clone()));

    pawl.acquire(KEYS, &AcquireOptions::default())
        .await
        .unwrap();

    // The file is read again for each request.
    std::fs::write(&file, "0123abcd\n").unwrap();
    pawl.acquire(KEYS, &AcquireOptions::default())
        .await
        .unwrap();

    let requests = fake.requests().await;
    assert!(!requests[0].contains("authorization"), "{}", requests[0]);
    assert!(
        requests[1].contains("authorization: Bearer 0123abcd\r\n"),
        "{}",
        requests[1]
    );
}

#[tokio::test]
async fn a_stream_reports_the_state_of_the_lock() {
    let events = ": hello\n\nevent: queued\ndata: {\"position\":2}\n\nevent: granted\ndata: {\"fencingToken\":7}\n\nevent: lost\ndata: {}\n\n";
    let response = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n{events}"
    );
    let held = http_response(
        "423 Locked",
        r#"{"code":"held","detail":"x","holder":"till 2","retryAfterMs":70}"#,
    );
    let fake = FakeSidecar::start(Duration::ZERO, vec![response, held]).await;
    let pawl = fake.client();

    let mut stream = pawl
        .acquire_stream("account/ann", &AcquireOptions::default())
        .await
        .unwrap();
    let queued = stream.next().await.unwrap();
    assert_eq!(
        queued,
        StreamEvent {
            name: "queued".to_owned(),
            data: json!({"position": 2})
        }
    );
    assert_eq!(stream.next().await.unwrap().data["fencingToken"], 7);
    assert_eq!(stream.next().await.unwrap().name, "lost");
    assert_eq!(stream.next().await, None);

    let error = pawl
        .acquire_stream("account/ann", &AcquireOptions::default())
        .await
        .unwrap_err();
    assert!(
        matches!(&error, PawlError::Held { holder, .. } if holder == "till 2"),
        "{error:?}"
    );
}

/// The sidecar keeps a waiter, and the lock of a stream, only while their connection is open.
#[tokio::test]
async fn cancelling_an_acquire_or_dropping_a_stream_frees_the_key() {
    let dir = tempfile::tempdir().unwrap();
    let (address, _process) = start_sidecar(dir.path()).await;
    let pawl = PawlClient::new(&address, "accounts").unwrap();
    let options = AcquireOptions {
        wait: Some(Duration::from_mins(1)),
        ..AcquireOptions::default()
    };
    let state = async |field: &str| pawl.inspect(KEYS[0]).await.unwrap()[field].take();

    let mut stream = pawl.acquire_stream(KEYS[0], &options).await.unwrap();
    assert_eq!(stream.next().await.unwrap().name, "granted");

    tokio::select! {
        lease = pawl.acquire(KEYS, &options) => panic!("the key is held: {lease:?}"),
        () = wait_until("the acquire is queued", async || state("waiters").await == 1) => {}
    }

    let cancelled = clock::now();
    wait_until("the waiter is removed", async || {
        state("waiters").await == 0
    })
    .await;
    assert!(
        cancelled.elapsed() < Duration::from_secs(30),
        "the waiter timed out instead of being cancelled"
    );

    drop(stream);
    wait_until("the key is free", async || state("held").await == false).await;
}

#[tokio::test]
async fn a_unix_socket_is_supported() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pawl.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let pawl = PawlClient::new(&format!("unix:{}", path.display()), "accounts").unwrap();
    let options = AcquireOptions::default();

    let (lease, request) = tokio::join!(pawl.acquire(KEYS, &options), async {
        let (socket, _) = listener.accept().await.unwrap();
        serve_one_request(socket, Duration::ZERO, &grant_response(0, 1000)).await
    });

    assert_eq!(lease.unwrap().token(), 42);
    assert!(request.contains("host: localhost\r\n"), "{request}");
}

#[tokio::test]
async fn the_bank_maps_the_sidecars_refusals_to_its_own_problems() {
    let problem = |code: &str| format!(r#"{{"code":"{code}","detail":"no","retryAfterMs":1500}}"#);
    for (response, status, code, retry_after) in [
        (
            http_response("423 Locked", &problem("held")),
            503,
            "lock_held",
            Some("2"),
        ),
        (
            http_response("429 Too Many Requests", &problem("limit")),
            503,
            "lock_unavailable",
            Some("2"),
        ),
        (
            http_response("503 Service Unavailable", &problem("backend")),
            503,
            "lock_unavailable",
            Some("2"),
        ),
        (String::new(), 503, "lock_unavailable", Some("1")),
        (
            http_response("422 Unprocessable Entity", &problem("invalid")),
            502,
            "lock_failed",
            None,
        ),
        (http_response("200 OK", "{}"), 502, "lock_failed", None),
        (grant_response(0, 0), 503, "lock_lost", Some("1")),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (sidecar, _server) = serve_fixed_response(response.clone()).await;
        let bank = BankProcess::start_with_sidecar(dir.path(), &sidecar).await;

        let bank_response = bank
            .send_raw(
                hyper::Method::POST,
                "/api/deduct",
                r#"{"userId":"ann","amount":10}"#,
                &[],
            )
            .await;

        let problem: serde_json::Value = serde_json::from_slice(bank_response.body()).unwrap();
        assert_eq!(
            (bank_response.status().as_u16(), problem["code"].as_str()),
            (status, Some(code)),
            "{response}"
        );
        assert_eq!(
            bank_response
                .headers()
                .get("retry-after")
                .map(|value| value.to_str().unwrap()),
            retry_after,
            "{response}"
        );
        assert_eq!(
            bank.get("/api/balance/ann").await.1["balance"],
            100,
            "nothing was written"
        );
    }
}

/// Starts a fake sidecar that sends the same response to every request, including those that the
/// bank sends for its status report.
async fn serve_fixed_response(response: String) -> (String, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());

    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            let response = response.clone();
            connections
                .spawn(async move { serve_one_request(socket, Duration::ZERO, &response).await });
        }
    });

    (address, server)
}
