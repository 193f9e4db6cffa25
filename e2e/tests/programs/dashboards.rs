//! Tests the Grafana dashboard against a real Prometheus that scrapes real sidecars. Each query
//! must be valid, and must return data after some lock traffic.

use std::time::Duration;

use pawl_e2e::{
    chart::{chart_dir, read_file, repo_root},
    server::{
        prometheus::{PrometheusServer, ScrapeTarget},
        redis::RedisServer,
    },
    sidecar::{SidecarProcess, requests::start_redis},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

/// How long to wait until every query returns data.
const DATA_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the dashboard's queries as `(row title, panel title, expression)`, with Grafana's
/// variables replaced.
fn dashboard_queries() -> Vec<(String, String, String)> {
    let text = read_file(&chart_dir("pawl").join("files/dashboard.json"));
    let dashboard: Value = serde_json::from_str(&text).expect("valid JSON");

    let mut row = String::new();
    let mut queries = Vec::new();
    for panel in dashboard["panels"]
        .as_array()
        .expect("the dashboard has panels")
    {
        let title = panel["title"]
            .as_str()
            .expect("a panel has a title")
            .to_owned();
        if panel["type"] == "row" {
            row = title;
            continue;
        }

        assert!(
            panel["description"]
                .as_str()
                .is_some_and(|text| text.ends_with('.')),
            "{title}"
        );

        for target in panel["targets"].as_array().expect("a panel has targets") {
            let expression = target["expr"].as_str().expect("a target has an expression");
            let expression = expression
                .replace("$__rate_interval", "20s")
                .replace("$namespace", ".*")
                .replace("$policy", ".*");
            assert!(
                !expression.contains('$'),
                "{title}: unknown variable in {expression}"
            );
            queries.push((row.clone(), title.clone(), expression));
        }
    }

    assert!(queries.len() > 20, "only {} queries", queries.len());
    queries
}

#[tokio::test]
#[ignore = "waits for many scrapes of Prometheus"]
async fn each_query_of_the_dashboard_returns_data_after_some_locks() {
    // This server causes a finding.
    let redis = start_redis(&["maxmemory 1gb", "maxmemory-policy allkeys-lru"]);
    let spec = json!({
        "purpose": "Efficiency",
        "backend": {"redis": {"url": redis.url(), "eviction": "Allow"}},
        "lease": {"ttl": "1s", "retain": "0s"},
        "acquire": {"wait": "5s"},
    });
    let sidecars = [
        SidecarProcess::start_with_identity("a", &spec).await,
        SidecarProcess::start_with_identity("b", &spec).await,
    ];

    let target = |sidecar: &SidecarProcess, pod| ScrapeTarget {
        address: sidecar.admin,
        labels: vec![("namespace", "shop"), ("pod", pod)],
    };
    let prometheus =
        PrometheusServer::start(&[target(&sidecars[0], "a"), target(&sidecars[1], "b")]).await;

    let mut pending: Vec<_> = dashboard_queries()
        .into_iter()
        .filter(|(row, ..)| row != "Operator")
        .collect();
    let start = Instant::now();
    let mut rounds = 0;
    while !pending.is_empty() {
        generate_traffic(&sidecars, &redis, rounds).await;
        rounds += 1;

        let mut still_pending = Vec::new();
        for (row, title, expression) in pending {
            let results = prometheus
                .query(&expression)
                .await
                .unwrap_or_else(|error| panic!("{row}, {title}: {expression}: {error}"));
            // A quantile without data is NaN, which the panel does not display.
            if !results.iter().any(|series| series["value"][1] != "NaN") {
                still_pending.push((row, title, expression));
            }
        }
        pending = still_pending;

        assert!(
            start.elapsed() < DATA_TIMEOUT,
            "these queries return no data: {pending:#?}"
        );
        sleep(Duration::from_millis(200)).await;
    }

    // Check that some of the values are consistent with the traffic.
    let query_number = async |expression: &str| {
        let series = prometheus
            .query(expression)
            .await
            .expect("the query is valid");
        series[0]["value"][1]
            .as_str()
            .and_then(|text| text.parse::<f64>().ok())
            .unwrap_or(f64::NAN)
    };

    let sidecar_count = query_number("count(pawl_build_info{component=\"sidecar\"})").await;
    assert!(
        (sidecar_count - 2.0).abs() < f64::EPSILON,
        "{sidecar_count}"
    );
    assert!(query_number("sum(pawl_lock_acquires_total{result=\"granted\"})").await >= 2.0);
    assert!(query_number("sum(pawl_leases_lost_total)").await >= 1.0);
    assert!(query_number("sum(pawl_backend_errors_total)").await >= 1.0);
}

/// Checks only that the queries are valid and that their metrics are documented. They return no
/// data, because no operator runs here.
#[tokio::test]
#[ignore = "waits for many scrapes of Prometheus"]
async fn each_query_about_the_operator_is_valid() {
    let prometheus = PrometheusServer::start(&[]).await;
    let documented = read_file(&repo_root().join("docs/metrics.md"));

    let mut checked = 0;
    for (row, title, expression) in dashboard_queries() {
        if row == "Operator" {
            let result = prometheus.query(&expression).await;
            assert!(result.is_ok(), "{title}: {expression}: {result:?}");

            let (_, name) = expression
                .split_once("pawl_operator_")
                .expect("the query uses an operator metric");
            let end = name.find(|c: char| !c.is_ascii_lowercase() && c != '_');
            let name = &name[..end.unwrap_or(name.len())];
            let name = name.strip_suffix("_bucket").unwrap_or(name);
            assert!(
                documented.contains(&format!("`pawl_operator_{name}`")),
                "{title}: {name}"
            );
            checked += 1;
        }
    }

    assert!(checked >= 4, "only {checked} queries");
}

/// Generates one round of traffic: locks are acquired, waited for and lost. In the first round, the
/// server also stops responding for a while.
async fn generate_traffic(sidecars: &[SidecarProcess; 2], redis: &RedisServer, round: usize) {
    let path = SidecarProcess::lock_path("account/42");
    let mut a = sidecars[0]
        .connect()
        .await
        .expect("the sidecar is listening");
    let mut b = sidecars[1]
        .connect()
        .await
        .expect("the sidecar is listening");

    let hold_and_release = async {
        let first = a.acquire(&path, "").await;
        sleep(Duration::from_millis(100)).await;
        if let Ok(lease) = first {
            let _ = a.release(&lease.id).await;
        }
    };
    let wait_for_lock = async {
        sleep(Duration::from_millis(20)).await;
        b.acquire(&path, "").await
    };
    let ((), second) = tokio::join!(hold_and_release, wait_for_lock);

    if let Ok(lease) = second {
        let _ = b.release(&lease.id).await;
    }

    // This lease is not renewed, so it is lost after its ttl.
    let manual = r#"{"renew":"manual","ttl":"200ms"}"#;
    let _ = a
        .acquire(&SidecarProcess::lock_path("left/behind"), manual)
        .await;

    // The sidecar keeps renewing this lease.
    let _ = b.acquire(&SidecarProcess::lock_path("kept"), "").await;

    if round == 0 {
        redis.pause();
        let _ = a
            .acquire(&SidecarProcess::lock_path("unanswered"), r#"{"wait":"0s"}"#)
            .await;
        redis.resume();
    }
}
