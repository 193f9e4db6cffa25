//! Reads a sidecar's state, for which the client library has no operation.

use std::path::PathBuf;
use std::time::Duration;

use hyper::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::http::{HttpClient, HttpError};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial interval at which a waiting request checks whether the backend is available.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The interval doubles after each check that finds no outage, up to this maximum.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Sends the `GET` requests for one policy of a sidecar.
#[derive(Debug)]
pub struct SidecarInspector {
    http: HttpClient,
    policy_path: String,
    token_file: Option<PathBuf>,
}

impl SidecarInspector {
    /// Creates an inspector for `policy` on the sidecar at `url`.
    pub fn new(url: &str, policy: &str, token_file: Option<PathBuf>) -> Result<Self, HttpError> {
        Ok(Self {
            http: HttpClient::new(url)?,
            policy_path: format!("/v1/locks/{policy}"),
            token_file,
        })
    }

    /// Lists the sidecar's leases and waiters, or returns `None` if the request fails.
    pub async fn list_locks(&self) -> Option<Value> {
        let (status, locks) = self.get(&self.policy_path).await?;
        status.is_success().then_some(locks)
    }

    /// Polls a key, and returns the sidecar's explanation once the backend has been unavailable for
    /// two polls in a row.
    ///
    /// An acquire reports an outage only when its wait ends, because the backend may recover before
    /// then. The bank's callers should not wait for that long.
    pub async fn wait_for_outage(&self, key: &str) -> String {
        let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
        let path = format!("{}/{key}", self.policy_path);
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
