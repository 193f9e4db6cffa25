//! Reads the metrics of sidecars.

use hyper::{Method, body::Bytes};
use pawl_e2e::{http::HttpConnection, sidecar::SidecarProcess};

use crate::Error;

/// The calls that sidecars have made to their backends.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackendCalls {
    pub(crate) acquires: f64,
    /// The calls of all kinds, except for health checks.
    pub(crate) total: f64,
}

impl BackendCalls {
    /// Returns the sum of the calls that these sidecars have made so far.
    pub(crate) async fn of(sidecars: &[&SidecarProcess]) -> Result<Self, Error> {
        const NAME: &str = "pawl_backend_request_seconds_count";

        let mut calls = Self::default();
        for sidecar in sidecars {
            let text = scrape(sidecar).await?;
            calls.acquires += sum(&text, NAME, r#"operation="acquire""#);
            calls.total += sum(&text, NAME, "") - sum(&text, NAME, r#"operation="check""#);
        }
        Ok(calls)
    }
}

/// Returns how many leases a sidecar has lost, except for those that were broken on request.
pub(crate) async fn lost_leases(sidecar: &SidecarProcess) -> Result<f64, Error> {
    const NAME: &str = "pawl_leases_lost_total";

    let text = scrape(sidecar).await?;
    Ok(sum(&text, NAME, "") - sum(&text, NAME, r#"reason="broken""#))
}

async fn scrape(sidecar: &SidecarProcess) -> Result<String, Error> {
    let mut admin = HttpConnection::open(sidecar.admin).await?;
    let (_, body) = admin.send(Method::GET, "/metrics", Bytes::new()).await?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Adds up the series of a metric whose lines contain `label`.
fn sum(text: &str, name: &str, label: &str) -> f64 {
    text.lines()
        .filter(|line| line.starts_with(name) && line.contains(label))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .fold(0.0, |total, value| total + value)
}
