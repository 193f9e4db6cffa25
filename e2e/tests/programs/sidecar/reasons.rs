//! Situations in which a key is refused although nobody uses it. A caller must not be told that the
//! key is held, and one with `skipIfHeld` must get it (invariant: No silent failure).

use std::{fs, time::Duration};

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_crds::names;
use pawl_e2e::{
    harness::wait_for,
    server::{
        etcd::EtcdServer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::TcpProxy,
        redis::RedisServer,
        redlock::RedisNodes,
    },
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{JsonResponse, acquire, call, metric, send_request, start_redis},
    },
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

const KEY: &str = "job";
const SKIP_IF_HELD: &str = r#"{"skipIfHeld":true}"#;

/// Long enough for a test to look at a recovery pause or a dead holder, even on a busy machine.
const TTL: Duration = Duration::from_secs(5);

fn spec(backend: &Value) -> Value {
    let ttl = format!("{}s", TTL.as_secs());
    json!({ "backend": backend, "lease": { "ttl": ttl, "maxTtl": ttl } })
}

fn redlock_spec(urls: impl IntoIterator<Item = String>) -> Value {
    let nodes: Vec<_> = urls.into_iter().map(|url| json!({ "url": url })).collect();
    let mut spec = spec(&json!({ "redlock": { "nodes": nodes, "nodeTimeout": "500ms" } }));
    spec["acquire"] = json!({ "order": "Any" });
    spec
}

async fn lock(sidecar: &SidecarProcess, body: &str) -> JsonResponse {
    call(sidecar, "POST", &SidecarProcess::lock_path(KEY), body).await
}

async fn inspected_reason(sidecar: &SidecarProcess) -> Value {
    let mut response = call(sidecar, "GET", &SidecarProcess::lock_path(KEY), "").await;
    assert_eq!(response.status, 200, "{response:?}");
    response.body["reason"].take()
}

/// Asserts that a try-lock gets a 423 with this reason, and that an inspection agrees.
async fn expect_reason(sidecar: &SidecarProcess, reason: &str) {
    let response = lock(sidecar, "").await;
    assert_eq!(
        (response.status, &response.body["reason"]),
        (423, &json!(reason)),
        "{response:?}"
    );
    assert_eq!(inspected_reason(sidecar).await, reason);
}

async fn expect_granted(sidecar: &SidecarProcess, body: &str) {
    let response = lock(sidecar, body).await;
    assert_eq!(response.status, 200, "{response:?}");
}

/// Asserts that the backend is in a recovery pause of about one ttl. A caller whose wait ends
/// during the pause learns how much of it is left, and one that waits longer gets the key.
///
/// Returns whether the refusal names the setting that turns the pause off.
async fn expect_recovery_pause(sidecar: &SidecarProcess) -> bool {
    let first = wait_for("the sidecar to reconnect")
        .until_ok(async || match lock(sidecar, "").await {
            response if response.status != 503 => Ok(response),
            response if response.body["code"] == "backend_recovering" => Ok(response),
            response => Err(response),
        })
        .await;
    assert_eq!(first.body["code"], "backend_recovering", "{first:?}");
    assert_eq!(inspected_reason(sidecar).await, "recovering");

    wait_for_condition(sidecar, "Recovering", "no locks will be granted until 20").await;
    assert_eq!(metric(sidecar, "pawl_backend_recovering").await, 1);

    let requested_at = Instant::now();
    let refused = lock(sidecar, r#"{"wait":"200ms"}"#).await;
    assert!(requested_at.elapsed() >= Duration::from_millis(200));
    assert_eq!(
        (refused.status, &refused.body["code"]),
        (503, &json!("backend_recovering"))
    );

    let remaining = Duration::from_millis(refused.body["retryAfterMs"].as_u64().unwrap());
    let refused_at = Instant::now();
    expect_granted(sidecar, SKIP_IF_HELD).await;
    let waited = refused_at.elapsed();
    assert!(
        waited.abs_diff(remaining) < Duration::from_millis(1_500),
        "{remaining:?} were announced, but the pause took {waited:?}"
    );

    wait_for_condition(sidecar, "Connected", "").await;
    assert_eq!(metric(sidecar, "pawl_backend_recovering").await, 0);

    let detail = refused.body["detail"].as_str().unwrap();
    detail.contains("recoveryPause: Disabled")
}

/// Waits until `BackendReady` has this reason, and a message that starts with `message`.
async fn wait_for_condition(sidecar: &SidecarProcess, reason: &str, message: &str) {
    wait_for("BackendReady to change")
        .until_ok(async || {
            let status = send_request(sidecar.admin, "GET", "/status", "");
            let condition = status.response().await.body["policies"][0]["conditions"][1].take();
            let text = condition["message"].as_str().unwrap();
            if condition["reason"] == reason && text.starts_with(message) {
                Ok(())
            } else {
                Err(condition)
            }
        })
        .await;
}

#[tokio::test]
async fn a_postgres_crash_is_a_recovery_pause() {
    let server = PostgresServer::start(PostgresOptions::default());
    let backend = server.backend(PostgresMode::Advisory);
    let sidecar = SidecarProcess::start(&spec(&backend)).await;
    let (_, token) = acquire(&sidecar, "another", r#"{"wait":"10s"}"#).await;
    let shown = server.sql("SELECT fencing_token FROM pawl.holds");
    assert_eq!(shown, [token.to_string()]);

    server.crash_and_restart();
    assert!(!expect_recovery_pause(&sidecar).await);
}

#[tokio::test]
async fn a_replaced_etcd_is_a_recovery_pause() {
    let server = EtcdServer::start();
    let sidecar = SidecarProcess::start(&spec(&server.backend())).await;
    acquire(&sidecar, "another", r#"{"wait":"10s"}"#).await;

    server.restart_empty();
    expect_recovery_pause(&sidecar).await;
}

#[tokio::test]
async fn a_redis_crash_is_a_recovery_pause() {
    let server = start_redis(&[]);
    let sidecar = SidecarProcess::start(&spec(&server.backend())).await;
    acquire(&sidecar, "another", "").await;

    server.kill();
    server.restart();
    assert!(expect_recovery_pause(&sidecar).await);
}

/// Under the operator, a pause is a real outage, in which turning it off gives keys two holders.
#[tokio::test]
async fn an_injected_sidecar_does_not_advise_turning_the_pause_off() {
    let server = RedisServer::start_new();
    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1",
        "kind": "LockPolicy",
        "metadata": {
            "name": POLICY_NAME,
            "namespace": "e2e",
            "labels": { names::labels::MANAGED_BY: names::FIELD_MANAGER },
        },
        "spec": { "backend": server.backend(), "lease": { "ttl": "1m" } },
    });
    let policies = TempDir::new().unwrap();
    fs::write(policies.path().join("policy.json"), policy.to_string()).unwrap();
    let sidecar = SidecarProcess::start_with_policy_dir(&[], "pod", policies.path()).await;
    wait_for_condition(&sidecar, "Recovering", "").await;

    let refusal = lock(&sidecar, "").await.body.to_string();
    assert!(refusal.contains("the longest ttl"), "{refusal}");
    let status = call(&sidecar, "GET", "/v1/status", "").await;
    for output in [refusal, status.body.to_string(), sidecar.log()] {
        assert!(!output.contains("Disabled"), "{output}");
    }
}

#[tokio::test]
async fn restarted_redlock_nodes_are_a_recovery_pause() {
    let nodes = [(); 3].map(|()| RedisServer::start_new());
    let sidecar = SidecarProcess::start(&redlock_spec(nodes.iter().map(RedisServer::url))).await;
    assert!(!expect_recovery_pause(&sidecar).await);
}

#[tokio::test]
async fn a_dead_holder_on_etcd_is_overdue() {
    let server = EtcdServer::start();
    let spec = spec(&server.backend());
    let (holder, other) = tokio::join!(SidecarProcess::start(&spec), SidecarProcess::start(&spec));
    acquire(&holder, KEY, r#"{"wait":"10s"}"#).await;

    // The other sidecar must not look before the ttl has passed, or it would see the hold expire.
    holder.kill();
    sleep(TTL + Duration::from_millis(200)).await;

    expect_reason(&other, "overdue").await;
    expect_granted(&other, SKIP_IF_HELD).await;
}

#[tokio::test]
async fn a_lock_delay_is_not_a_holder() {
    let server = start_redis(&[]);
    let scenarios = [true, false].map(async |is_killed| {
        let spec = json!({
            "backend": server.backend(),
            "keys": { "prefix": format!("killed-{is_killed}") },
            "lease": { "ttl": "2s", "lockDelay": "2s" },
        });
        let (holder, other) =
            tokio::join!(SidecarProcess::start(&spec), SidecarProcess::start(&spec));

        // The hold of a sidecar that lives on remains at the server during the lock delay.
        acquire(&holder, KEY, r#"{"maxHold":"1s"}"#).await;
        if is_killed {
            holder.kill();
        }
        wait_for("the holder to lose the key")
            .until(async || inspected_reason(&other).await != "held")
            .await;

        expect_reason(&other, "lock_delay").await;
        if !is_killed {
            expect_reason(&holder, "lock_delay").await;
        }
        expect_granted(&other, SKIP_IF_HELD).await;
    });
    join_all(scenarios).await;
}

/// Starts a sidecar that is next to node `index`, and 20 ms away from the others.
async fn start_sidecar_at(nodes: &RedisNodes, index: usize) -> (SidecarProcess, Vec<TcpProxy>) {
    let mut proxies = Vec::new();
    for (other, node) in nodes.iter().enumerate() {
        let delay = Duration::from_millis(if other == index { 0 } else { 20 });
        proxies.push(TcpProxy::start_with_delays(node.port(), delay, delay).await);
    }

    let urls = proxies
        .iter()
        .map(|proxy| format!("redis://127.0.0.1:{}", proxy.port()));
    let identity = index.to_string();
    let sidecar = SidecarProcess::start_with_identity(&identity, &redlock_spec(urls)).await;
    acquire(&sidecar, &identity, r#"{"wait":"20s"}"#).await;
    (sidecar, proxies)
}

/// Each contender reaches its own node first, so that simultaneous attempts split the vote.
#[tokio::test(flavor = "multi_thread")]
async fn a_split_redlock_vote_is_not_a_holder() {
    let nodes = RedisNodes::start(3);
    let sites = join_all((0..3).map(|index| start_sidecar_at(&nodes, index))).await;

    for round in 0..20 {
        let skips_if_held = round >= 5;
        let path = format!("/v1/once/{POLICY_NAME}/job-{round}");
        let body = if skips_if_held {
            r#"{"keep":"1m","skipIfHeld":true}"#
        } else {
            r#"{"keep":"1m"}"#
        };
        let responses = join_all(
            sites
                .iter()
                .map(|(sidecar, _)| call(sidecar, "POST", &path, body)),
        )
        .await;

        // The winner keeps its lease, so it is the only contender that ever had a majority.
        let winner = responses.iter().position(|response| response.status == 200);
        assert!(
            winner.is_some() || !skips_if_held,
            "nobody runs: {responses:#?}"
        );
        for (index, response) in responses.iter().enumerate() {
            let may_give_up = !skips_if_held && response.body["reason"] == "contended";
            if Some(index) == winner || may_give_up {
                continue;
            }

            let holder = &response.body["holder"]["owner"];
            assert_eq!(
                (&response.body["reason"], holder.as_str()),
                (
                    &json!("held"),
                    winner.map(|winner| winner.to_string()).as_deref()
                ),
                "{responses:#?}"
            );
        }
    }
}
