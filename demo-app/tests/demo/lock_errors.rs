//! Tests of the bank's responses when it gets no lock, against a fake sidecar.

use pawl_fixtures::demo::BankProcess;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Reads one request, sends `response`, and closes the socket.
async fn serve_one_request(mut socket: TcpStream, response: &str) {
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

    socket.write_all(response.as_bytes()).await.unwrap();
    socket.shutdown().await.ok();
}

fn http_response(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    )
}

/// Returns a stream whose grant has expired on its way.
fn expired_grant() -> String {
    let grant = json!({
        "leaseId": "l1",
        "key": "account/ann",
        "fencingToken": 42,
        "ttlMs": 10_000,
        "expiresInMs": 10_000,
        "validUntil": "2020-01-01T00:00:00Z",
    });
    http_response("200 OK", &format!("event: granted\ndata: {grant}\n\n"))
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
        (
            http_response("200 OK", "{}"),
            503,
            "lock_unavailable",
            Some("1"),
        ),
        (expired_grant(), 503, "lock_lost", Some("1")),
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
            connections.spawn(async move { serve_one_request(socket, &response).await });
        }
    });

    (address, server)
}
