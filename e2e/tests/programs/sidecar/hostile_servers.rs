//! Tests that a server cannot exhaust the sidecar's memory with one response (invariant: Bounded
//! resources).

use pawl_e2e::sidecar::SidecarProcess;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

/// More than the sidecar may use for one response.
const MAX_GROWTH_BYTES: u64 = 64 << 20;
/// The test's server gives up after this many bytes.
const RESPONSE_BYTES: usize = 96 << 20;

#[tokio::test]
async fn an_endless_response_ends_the_connection() {
    let http_head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunk = [b"400\r\n", &[b'x'; 0x400][..], b"\r\n"].concat();
    // Postgres accepts the login, and then sends a notice again and again.
    let (logged_in, notice) = (b"R\0\0\0\x08\0\0\0\0", b"N\0\0\0\x0cMhello\0\0");

    let responses: [(&str, &[u8], &[u8]); 6] = [
        ("redis", b"$500000000\r\n", b"x"),
        ("redis", b"*500000000\r\n", b"_\r\n"),
        ("redis", b"+", b"x"),
        ("postgres", b"R\x7f\0\0\0", b"x"),
        ("postgres", logged_in, notice),
        ("bucket", http_head, &chunk),
    ];
    for (backend, start, repeated) in responses {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let fields = match backend {
            "redis" => json!({"url": format!("redis://{address}")}),
            "postgres" => json!({"url": format!("postgres://app@{address}/app")}),
            _ => json!({"url": "s3://locks", "endpoint": format!("http://{address}")}),
        };
        let environment = [
            ("AWS_ACCESS_KEY_ID", "id".into()),
            ("AWS_SECRET_ACCESS_KEY", "key".into()),
        ];
        let spec = json!({"backend": {backend: fields}});
        let sidecar = SidecarProcess::start_with_env(&environment, "pod", &spec).await;
        let before = sidecar.peak_resident_bytes();

        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_u8().await.unwrap();
        stream.write_all(start).await.unwrap();
        let block = repeated.repeat((1 << 20) / repeated.len());
        let mut sent = 0;
        while sent < RESPONSE_BYTES && stream.write_all(&block).await.is_ok() {
            sent += block.len();
        }

        let case = format!("{backend} {}", start.escape_ascii());
        let growth = sidecar.peak_resident_bytes() - before;
        assert!(sent < RESPONSE_BYTES, "{case}: the sidecar read everything");
        assert!(growth < MAX_GROWTH_BYTES, "{case}: {growth} bytes");
    }
}
