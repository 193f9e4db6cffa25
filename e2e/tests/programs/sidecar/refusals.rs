//! A golden file with every problem response that a backend can cause. `make bless` regenerates it.

use std::{fmt::Write as _, path::Path, process::Command, time::Duration};

use pawl_e2e::{
    programs::find,
    server::{
        certs::CertificateAuthority,
        redis::{RedisOptions, RedisServer},
        redlock::RedisNodes,
    },
    sidecar::SidecarProcess,
    sidecar::requests::{JsonResponse, acquire, call, redis_spec, retry_until_status, start_redis},
};
use serde_json::{Value, json};
use tokio::time::sleep;

const KEY: &str = "account/1";

/// Replaces durations and ports, which differ between runs, with fixed values.
fn normalize(value: &mut Value, port: &str) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields.iter_mut() {
                if name.ends_with("Ms") {
                    *value = 1.into();
                } else {
                    normalize(value, port);
                }
            }
        }
        Value::String(text) => *text = text.replace(port, "PORT"),
        _ => {}
    }
}

/// Asserts that the response is the problem `code`, and formats it as a section of the golden file.
/// `port` is the backend server's port, which is masked in the output.
fn render_problem(code: &str, port: u16, mut response: JsonResponse) -> String {
    assert_eq!(
        (response.status, &response.body["code"]),
        (503, &json!(code)),
        "{response:?}"
    );
    assert_eq!(
        response.raw.header("content-type"),
        Some("application/problem+json"),
        "{response:?}"
    );

    normalize(&mut response.body, &port.to_string());
    let mut text = format!("## {code}\n");
    if response.raw.header("retry-after").is_some() {
        text += "retry-after: N\n";
    }
    writeln!(
        text,
        "{}\n",
        serde_json::to_string_pretty(&response.body).unwrap()
    )
    .unwrap();
    text
}

async fn try_lock(sidecar: &SidecarProcess) -> JsonResponse {
    call(sidecar, "POST", &SidecarProcess::lock_path(KEY), "").await
}

/// Renders the problems caused by a server that first hangs and is then killed.
async fn unreachable_server_problems() -> String {
    let server = start_redis(&[]);
    let sidecar = SidecarProcess::start(&redis_spec(&server.url())).await;
    // This opens the connection.
    acquire(&sidecar, "held", "{\"ttl\":\"500ms\"}").await;

    server.pause();
    let unknown = try_lock(&sidecar).await;

    server.resume();
    server.kill();
    let lock = SidecarProcess::lock_path("another");
    let mut unavailable = call(&sidecar, "POST", &lock, "").await;
    while unavailable.body["code"] == "backend_no_answer" {
        sleep(Duration::from_millis(50)).await;
        unavailable = call(&sidecar, "POST", &lock, "").await;
    }

    let port = server.port();
    render_problem("backend_no_answer", port, unknown)
        + &render_problem("backend_unavailable", port, unavailable)
}

/// Renders the problem caused by a server that is out of memory. Existing leases can still be
/// renewed and released.
async fn full_server_problem() -> String {
    let server = start_redis(&[]);
    let sidecar = SidecarProcess::start(&redis_spec(&server.url())).await;
    let (lease, _) = acquire(&sidecar, "held", "").await;

    let _: String = server.run(&["CONFIG", "SET", "maxmemory", "1"]);
    let text = render_problem("backend_full", server.port(), try_lock(&sidecar).await);

    let renewed = call(
        &sidecar,
        "POST",
        &format!("{lease}/renew"),
        "{\"ttl\":\"5s\"}",
    )
    .await;
    assert_eq!(renewed.status, 200, "{renewed:?}");
    assert_eq!(call(&sidecar, "DELETE", &lease, "").await.status, 204);

    text
}

/// Renders the problems caused by a missing password, an unsafe eviction policy and an untrusted
/// certificate.
async fn misconfigured_server_problems() -> String {
    let protected = start_redis(&["requirepass secret"]);
    let sidecar = SidecarProcess::start(&redis_spec(&protected.url())).await;
    let mut text = render_problem("backend_config", protected.port(), try_lock(&sidecar).await);

    let evicting = start_redis(&["maxmemory 1gb", "maxmemory-policy allkeys-lru"]);
    let sidecar = SidecarProcess::start(&redis_spec(&evicting.url())).await;
    text += &render_problem("backend_unsafe", evicting.port(), try_lock(&sidecar).await);

    let identity = CertificateAuthority::new("untrusted").issue(&["localhost"]);
    let encrypted = RedisServer::start(RedisOptions {
        tls: Some((None, identity)),
        ..RedisOptions::default()
    });
    let sidecar = SidecarProcess::start(&redis_spec(&encrypted.tls_url())).await;
    let url = encrypted.tls_url();
    let port = url.rsplit(':').next().unwrap().parse().unwrap();
    text + &render_problem("backend_tls", port, try_lock(&sidecar).await)
}

/// Renders the problem caused by Redlock nodes that have just started. They do not count towards
/// the quorum until `maxTtl` has passed, which is five minutes here.
async fn recovering_backend_problem() -> String {
    let nodes = [(); 3].map(|()| RedisServer::start_new());
    let sidecar = SidecarProcess::start(&json!({
        "backend": RedisNodes::backend_of(&nodes),
        "lease": { "ttl": "10s", "maxTtl": "5m" },
        "acquire": { "order": "Any" },
    }))
    .await;

    let mut response = try_lock(&sidecar).await;
    let remaining_ms = response.body["retryAfterMs"].as_u64().unwrap();
    assert!((270_000..=302_000).contains(&remaining_ms), "{response:?}");

    // The detail names the nodes, in the order of their responses.
    let detail = response.body["detail"].take();
    assert!(
        detail
            .as_str()
            .unwrap()
            .contains("does not count toward the quorum yet"),
        "{detail}"
    );
    response.body["detail"] = "DETAIL".into();
    render_problem("backend_recovering", 0, response)
}

/// Renders the problem of a multi-key acquire that loses one key while it waits for another.
async fn lost_while_acquiring_problem() -> String {
    let sidecar = SidecarProcess::start(&json!({
        "backend": { "memory": {} },
        "acquire": { "maxWait": "1m" },
    }))
    .await;
    acquire(&sidecar, "b", "").await;

    let body = r#"{"keys":["a","b"],"wait":"20s","maxHold":"300ms"}"#;
    let multi_key_path = SidecarProcess::lock_path("");
    let response = call(&sidecar, "POST", multi_key_path.trim_end_matches('/'), body).await;

    // The failed acquire must not keep the key that it already had.
    let acquire_first_key = ("POST", &*SidecarProcess::lock_path("a"), "");
    retry_until_status(&sidecar, acquire_first_key, 200).await;

    render_problem("lost_while_acquiring", 0, response)
}

mod user_namespaces {
    use super::*;

    /// The container image has no files besides the program, so the sidecar has the public root
    /// certificates built in. It must report an unknown CA even if the system has no trust store.
    #[test]
    fn an_unknown_ca_is_reported_without_a_system_trust_store() {
        let identity = CertificateAuthority::new("untrusted").issue(&["localhost"]);
        let server = RedisServer::start(RedisOptions {
            tls: Some((None, identity)),
            ..RedisOptions::default()
        });
        let directory = tempfile::tempdir().unwrap();
        let policy = json!({
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": { "name": "p" },
            "spec": redis_spec(&server.tls_url()),
        });
        std::fs::write(directory.path().join("p.json"), policy.to_string()).unwrap();

        let hide_trust_store =
            "mount -t tmpfs none /etc/ssl && exec \"$0\" --check \"$1\" --check-backends";
        let output = Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-c", hide_trust_store])
            .arg(find("pawl-sidecar").expect("cargo build --workspace --bins"))
            .arg(directory.path())
            .env_remove("SSL_CERT_FILE")
            .env_remove("SSL_CERT_DIR")
            .output()
            .unwrap();

        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("(unknown_ca)"), "{text} {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn golden_bodies_of_each_503() {
    let text = unreachable_server_problems().await
        + &full_server_problem().await
        + &misconfigured_server_problems().await
        + &recovering_backend_problem().await
        + &lost_while_acquiring_problem().await;

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/refusals.md");
    expect_test::expect_file![path].assert_eq(&text);
}
