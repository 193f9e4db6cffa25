//! Tests the alert for findings with real servers, sidecars and a Prometheus, in whose rules 15
//! minutes last 45 s. The alert for moves is tested with the operator, in `kubernetes`.

use std::collections::BTreeSet;

use pawl_e2e::{
    server::{
        postgres::{PostgresOptions, PostgresServer},
        prometheus::{PrometheusServer, ScrapeTarget},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, start_redis},
    },
};
use serde_json::json;

#[tokio::test]
#[ignore = "waits for health checks and alerts"]
async fn only_a_finding_that_needs_action_fires_an_alert() {
    let postgres = PostgresServer::start(PostgresOptions::default());
    postgres.sql("CREATE ROLE app SUPERUSER LOGIN");
    let url = postgres.url().replace("://", "://app@");
    let locked_out = SidecarProcess::start(&json!({"backend": {"postgres": {"url": url}}})).await;

    // The same finding stops the locks of one idle policy, and is intended by the other.
    let redis = start_redis(&["maxmemory 1gb", "maxmemory-policy allkeys-lru"]);
    let mut spec = json!({"backend": redis.backend()});
    let stopped = SidecarProcess::start(&spec).await;
    spec["backend"]["redis"]["eviction"] = "Allow".into();
    let intended = SidecarProcess::start(&spec).await;

    let target = |sidecar: &SidecarProcess, namespace| ScrapeTarget {
        address: sidecar.admin,
        labels: vec![("namespace", namespace), ("pod", "app")],
    };
    let prometheus = PrometheusServer::start(&[
        target(&locked_out, "locked-out"),
        target(&stopped, "stopped"),
        target(&intended, "intended"),
    ])
    .await;
    let both_findings = r#"count(pawl_backend_finding{reason="EvictionUnsafe"}) == 2"#;
    prometheus.wait_for_series(both_findings).await;

    // The lease keeps the sidecar's connection open.
    acquire(&locked_out, "key", r#"{"wait":"30s"}"#).await;
    postgres.sql("ALTER ROLE app NOLOGIN");

    let alert = |namespace: &str, reason: &str| {
        let labels = format!(r#"namespace="{namespace}",reason="{reason}""#);
        format!(r#"ALERTS{{alertname="PawlBackendNeedsAction",alertstate="firing",{labels}}}"#)
    };
    let reconnect_fails = alert("locked-out", "ReconnectFails");
    prometheus
        .wait_for_series(&alert("stopped", "EvictionUnsafe"))
        .await;
    prometheus.wait_for_series(&reconnect_fails).await;

    postgres.sql("ALTER ROLE app LOGIN");
    prometheus
        .wait_for_series(&format!("absent({reconnect_fails})"))
        .await;
    let fired = prometheus.fired_alerts(r#"namespace="intended""#).await;
    assert_eq!(fired, BTreeSet::new());
}
