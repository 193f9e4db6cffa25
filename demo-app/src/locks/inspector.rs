//! Reads a sidecar's state, for which the client library has no operation.

use std::path::PathBuf;
use std::time::Duration;

use hyper::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::http::{HttpClient, HttpError};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the sidecar's check may take before its backend counts as unresponsive.
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);
/// The initial interval at which a waiting request checks whether the backend is available.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The interval doubles after each check that finds no outage, up to this maximum.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Sends the `GET` requests for one policy of a sidecar.
#[derive(Debug)]
pub struct SidecarInspector {
    http: HttpClient,
    /// The port or the socket's path, which differs between the sidecars of one host.
    endpoint: String,
    policy: String,
    token_file: Option<PathBuf>,
}

impl SidecarInspector {
    /// Creates an inspector for `policy` on the sidecar at `url`.
    pub fn new(url: &str, policy: &str, token_file: Option<PathBuf>) -> Result<Self, HttpError> {
        let (_, endpoint) = url.rsplit_once(':').unwrap_or_default();
        Ok(Self {
            http: HttpClient::new(url)?,
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            policy: policy.to_owned(),
            token_file,
        })
    }

    /// Lists the sidecar's leases and waiters, or returns `None` if the request fails.
    ///
    /// The added field `source` is equal in all lists of one sidecar and policy.
    pub async fn list_locks(&self) -> Option<Value> {
        let (status, mut locks) = self.get(&format!("/v1/locks/{}", self.policy)).await?;
        let source = json!([locks["host"], self.endpoint, locks["policy"]]);
        locks.as_object_mut()?.insert("source".to_owned(), source);
        status.is_success().then_some(locks)
    }

    /// Makes the sidecar check its backend, and returns why it grants no locks. Returns `None` if
    /// it grants them, or if the request fails.
    pub async fn find_obstacle(&self) -> Option<String> {
        let path = format!("/v1/status/{}", self.policy);
        let Ok(response) = tokio::time::timeout(STATUS_TIMEOUT, self.get(&path)).await else {
            return Some(format!(
                "the backend has not responded within {STATUS_TIMEOUT:?}"
            ));
        };

        let (_, status) = response?;
        status["policies"][0]["detail"].as_str().map(str::to_owned)
    }

    /// Polls a key, and returns the sidecar's explanation once the backend has been unavailable for
    /// two polls in a row.
    ///
    /// An acquire reports an outage only when its wait ends, because the backend may recover before
    /// then. The bank's callers should not wait for that long.
    pub async fn wait_for_outage(&self, key: &str) -> String {
        let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
        let path = format!("/v1/locks/{}/{key}", self.policy);
        let mut interval = MIN_POLL_INTERVAL;
        let mut was_unavailable = false;

        loop {
            tokio::time::sleep(interval).await;

            match self.get(&path).await {
                Some((StatusCode::SERVICE_UNAVAILABLE, problem)) => {
                    if was_unavailable {
                        let detail = problem["detail"].as_str();
                        return detail.unwrap_or("the backend is unavailable").to_owned();
                    }
                    interval = MIN_POLL_INTERVAL;
                    was_unavailable = true;
                }
                _ => {
                    interval = (interval * 2).min(MAX_POLL_INTERVAL);
                    was_unavailable = false;
                }
            }
        }
    }

    /// Returns the status and the JSON body of a response, or `None` if there is no such response.
    async fn get(&self, path: &str) -> Option<(StatusCode, Value)> {
        let mut head = self.http.request(Method::GET, path);
        if let Some(Ok(token)) = self.token_file.as_ref().map(std::fs::read_to_string) {
            head = head.header("authorization", format!("Bearer {}", token.trim_end()));
        }

        let response = self.http.send(head, &Value::Null, RESPONSE_TIMEOUT).await;
        let response = response.ok()?;
        let body = serde_json::from_slice(response.body()).ok()?;
        Some((response.status(), body))
    }
}
