//! A golden file with every problem response that a backend can cause. `make bless` regenerates it.

use std::{fmt::Write as _, path::Path, process::Command, time::Duration};

use pawl_e2e::{
    programs::find,
    server::{
        certs::Authority,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::Sidecar,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::caller::{Answer, acquire, call, on, redis, until};

const KEY: &str = "account/1";

/// Replaces durations and ports, which differ between runs, with fixed values.
fn settle(value: &mut Value, port: &str) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields.iter_mut() {
                if name.ends_with("Ms") {
                    *value = 1.into();
                } else {
                    settle(value, port);
                }
            }
        }
        Value::String(text) => *text = text.replace(port, "PORT"),
        _ => {}
    }
}

/// Asserts that the response is the problem `code`, and formats it as a section of the golden file.
fn shown(code: &str, port: u16, mut answer: Answer) -> String {
    let status = if code == "unconfirmed" { 202 } else { 503 };
    assert_eq!(
        (answer.status, &answer.body["code"]),
        (status, &json!(code)),
        "{answer:?}"
    );
    assert!(
        answer
            .head
            .contains("content-type: application/problem+json"),
        "{answer:?}"
    );

    settle(&mut answer.body, &port.to_string());
    let mut text = format!("## {code}\n");
    if answer.head.contains("retry-after: ") {
        text += "retry-after: N\n";
    }
    writeln!(
        text,
        "{}\n",
        serde_json::to_string_pretty(&answer.body).unwrap()
    )
    .unwrap();
    text
}

async fn try_lock(sidecar: &Sidecar) -> Answer {
    call(sidecar, "POST", &Sidecar::lock(KEY), "").await
}

/// Renders the problems caused by a server that first hangs and is then killed.
async fn silent_and_gone() -> String {
    let server = redis(&[]);
    let sidecar = Sidecar::start(&on(&server.url())).await;
    let (lease, _) = acquire(&sidecar, "held", "{\"ttl\":\"500ms\"}").await;

    server.pause();
    let release = format!("{lease}?confirm=true");
    let (unconfirmed, unknown) =
        futures::join!(call(&sidecar, "DELETE", &release, ""), try_lock(&sidecar));

    server.resume();
    server.kill();
    let lock = Sidecar::lock("another");
    let mut unavailable = call(&sidecar, "POST", &lock, "").await;
    while unavailable.body["code"] == "backend_no_answer" {
        sleep(Duration::from_millis(50)).await;
        unavailable = call(&sidecar, "POST", &lock, "").await;
    }

    let port = server.port();
    shown("unconfirmed", port, unconfirmed)
        + &shown("backend_no_answer", port, unknown)
        + &shown("backend_unavailable", port, unavailable)
}

/// Renders the problem caused by a server that is out of memory. Existing leases can still be
/// renewed and released.
async fn full() -> String {
    let server = redis(&[]);
    let sidecar = Sidecar::start(&on(&server.url())).await;
    let (lease, _) = acquire(&sidecar, "held", "").await;

    let _: String = server.run(&["CONFIG", "SET", "maxmemory", "1"]);
    let text = shown("backend_full", server.port(), try_lock(&sidecar).await);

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
async fn set_up_wrongly() -> String {
    let closed = redis(&["requirepass secret"]);
    let sidecar = Sidecar::start(&on(&closed.url())).await;
    let mut text = shown("backend_config", closed.port(), try_lock(&sidecar).await);

    let evicting = redis(&["maxmemory-policy allkeys-lru"]);
    let sidecar = Sidecar::start(&on(&evicting.url())).await;
    text += &shown("backend_unsafe", evicting.port(), try_lock(&sidecar).await);

    let identity = Authority::new("untrusted").issue(&["localhost"], false);
    let encrypted = RedisServer::start(RedisOptions {
        tls: Some((None, identity)),
        ..RedisOptions::default()
    });
    let sidecar = Sidecar::start(&on(&encrypted.tls_url())).await;
    let port = encrypted.tls_url();
    let port = port.rsplit(':').next().unwrap().parse().unwrap();
    text + &shown("backend_tls", port, try_lock(&sidecar).await)
}

/// Renders the problem of a multi-key acquire that loses one key while it waits for another.
async fn lost_on_the_way() -> String {
    let sidecar = Sidecar::start(&json!({
        "backend": { "memory": {} },
        "acquire": { "maxWait": "1m" },
    }))
    .await;
    acquire(&sidecar, "b", "").await;

    let body = r#"{"keys":["a","b"],"wait":"20s","maxHold":"300ms"}"#;
    let list = Sidecar::lock("");
    let answer = call(&sidecar, "POST", list.trim_end_matches('/'), body).await;

    let free = ("POST", &*Sidecar::lock("a"), "");
    until(&sidecar, free, 200).await;

    shown("lost_while_acquiring", 0, answer)
}

/// The container image has no files besides the program, so the sidecar has the public root
/// certificates built in. It must report an unknown CA even if the system has no trust store.
#[test]
fn an_unknown_authority_is_reported_as_such_without_files_of_the_system() {
    let identity = Authority::new("untrusted").issue(&["localhost"], false);
    let server = RedisServer::start(RedisOptions {
        tls: Some((None, identity)),
        ..RedisOptions::default()
    });
    let folder = tempfile::tempdir().unwrap();
    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1",
        "kind": "LockPolicy",
        "metadata": { "name": "p" },
        "spec": on(&server.tls_url()),
    });
    std::fs::write(folder.path().join("p.json"), policy.to_string()).unwrap();

    let hide = "mount -t tmpfs none /etc/ssl && exec \"$0\" --check \"$1\" --connect";
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", hide])
        .arg(find("pawl-sidecar").expect("cargo build --workspace --bins"))
        .arg(folder.path())
        .env_remove("SSL_CERT_FILE")
        .env_remove("SSL_CERT_DIR")
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("(unknown_ca)"), "{text} {output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn golden_bodies_of_each_503() {
    let text = silent_and_gone().await
        + &full().await
        + &set_up_wrongly().await
        + &lost_on_the_way().await;

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/refusals.md");
    expect_test::expect_file![path].assert_eq(&text);
}

/// A Redlock node that has just started does not count towards the quorum for minutes. The response
/// says so, and asks for a longer retry delay than the usual two seconds.
#[tokio::test]
async fn redlock_names_nodes_that_do_not_count_yet() {
    let nodes = [(); 3].map(|()| redis(&[]));
    let urls: Vec<_> = nodes
        .iter()
        .map(|node| json!({ "url": node.url() }))
        .collect();
    let sidecar = Sidecar::start(&json!({
        "backend": { "redlock": { "nodes": urls } },
        "lease": { "ttl": "10s", "maxTtl": "5m" },
        "acquire": { "order": "Any" },
    }))
    .await;

    let answer = try_lock(&sidecar).await;
    assert_eq!(answer.status, 503, "{answer:?}");
    let detail = answer.body["detail"].as_str().unwrap();
    assert!(detail.contains("does not count yet"), "{answer:?}");
    assert!(answer.head.contains("retry-after: 30"), "{answer:?}");
}
