//! A Prometheus server.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use hyper::{Method, StatusCode, body::Bytes};
use pawl_fixtures::wait::wait_for;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{ChildProcess, ProgramSpec, free_port};
use crate::{chart::alerts::shortened_rules, http::HttpConnection};

const PROGRAM: ProgramSpec = ProgramSpec {
    name: "prometheus",
    install_command: "apt-get install prometheus",
};

/// How long the server may take to become ready.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A scrape target and the labels of its series.
#[derive(Debug, Clone)]
pub struct ScrapeTarget {
    /// The address that serves `/metrics`.
    pub address: SocketAddr,
    /// Labels, as service discovery would set them.
    pub labels: Vec<(&'static str, &'static str)>,
}

/// A Prometheus server that scrapes its targets every 500 ms, and evaluates the chart's alerts with
/// [shortened durations](shortened_rules). It is killed on drop.
#[derive(Debug)]
pub struct PrometheusServer {
    address: SocketAddr,
    process: ChildProcess,
    _dir: TempDir,
}

impl PrometheusServer {
    /// Starts a server and waits until it is ready.
    ///
    /// # Panics
    /// If the server fails to start.
    pub async fn start(targets: &[ScrapeTarget]) -> Self {
        let dir = TempDir::with_prefix("pawl-prometheus-").expect("the directory can be created");
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));

        let groups: Vec<Value> = targets
            .iter()
            .map(|target| {
                let labels: serde_json::Map<_, _> = target
                    .labels
                    .iter()
                    .map(|(name, value)| ((*name).to_owned(), json!(value)))
                    .collect();
                json!({"targets": [target.address.to_string()], "labels": labels})
            })
            .collect();
        let config = json!({
            "global": {"scrape_interval": "500ms", "scrape_timeout": "500ms", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "pawl", "static_configs": groups}],
        });
        let file = dir.path().join("prometheus.yml");
        std::fs::write(&file, config.to_string()).expect("the directory is writable");
        std::fs::write(dir.path().join("alerts.yml"), shortened_rules().to_string())
            .expect("the directory is writable");

        let process = ChildProcess::start(
            PROGRAM,
            [
                format!("--config.file={}", file.display()),
                format!("--storage.tsdb.path={}", dir.path().join("data").display()),
                format!("--web.listen-address={address}"),
            ],
            &[],
            None,
            &dir.path().join("log"),
        );
        let server = Self {
            address,
            process,
            _dir: dir,
        };

        let log = || server.process.log();
        wait_for("prometheus to be ready")
            .within(STARTUP_TIMEOUT)
            .every(Duration::from_millis(20))
            .with_log(&log)
            .until(async || {
                assert!(!server.process.has_exited(), "prometheus exited: {}", log());
                server.is_ready().await
            })
            .await;

        server
    }

    async fn is_ready(&self) -> bool {
        matches!(self.get("/-/ready").await, Ok((StatusCode::OK, _)))
    }

    async fn get(&self, path: &str) -> Result<(StatusCode, Bytes), crate::http::HttpError> {
        let mut connection = HttpConnection::open(self.address).await?;
        connection.send(Method::GET, path, Bytes::new()).await
    }

    /// Waits until a query has a result.
    ///
    /// # Panics
    /// If the query is invalid, or has no result within three minutes.
    pub async fn wait_for_series(&self, query: &str) {
        wait_for(query)
            .within(Duration::from_mins(3))
            .every(Duration::from_millis(500))
            .until(async || {
                !self
                    .query(query)
                    .await
                    .expect("the query is valid")
                    .is_empty()
            })
            .await;
    }

    /// Returns the names of the alerts that match a label selector, and have fired at any time.
    ///
    /// # Panics
    /// If the selector is invalid, or the server does not respond.
    pub async fn fired_alerts(&self, selector: &str) -> BTreeSet<String> {
        let query = format!(r#"count_over_time(ALERTS{{alertstate="firing",{selector}}}[1h])"#);
        let alerts = self.query(&query).await.expect("the selector is valid");
        alerts
            .iter()
            .filter_map(|alert| alert["metric"]["alertname"].as_str())
            .map(str::to_owned)
            .collect()
    }

    /// Evaluates a PromQL expression as an instant query, and returns the resulting series.
    ///
    /// # Errors
    /// Returns the server's error message if it cannot evaluate the expression.
    ///
    /// # Panics
    /// If the server does not respond.
    pub async fn query(&self, expression: &str) -> Result<Vec<Value>, String> {
        let expression = utf8_percent_encode(expression, NON_ALPHANUMERIC);
        let (_, body) = self
            .get(&format!("/api/v1/query?query={expression}"))
            .await
            .expect("the server responds");
        let response: Value = serde_json::from_slice(&body).expect("the response is JSON");

        match response["status"].as_str() {
            Some("success") => Ok(response["data"]["result"]
                .as_array()
                .cloned()
                .unwrap_or_default()),
            _ => Err(response["error"].to_string()),
        }
    }
}
