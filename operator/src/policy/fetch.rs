//! Fetches `/status` from a sidecar's admin server.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{Request, header};
use http_body_util::Empty;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use pawl_kit::body::{ReadBodyError, read_body};

use super::report::{self, ReportError, SidecarReport};

/// The timeout of a whole request, including connecting and reading the body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of a response body. A sidecar serves at most 16 policies, and hundreds of
/// sidecars are polled at the same time.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// The maximum size of a response's head, which is the smallest that hyper allows.
const MAX_HEAD_BYTES: usize = 8 * 1024;

/// An HTTP client for the sidecars' `/status` endpoint. It keeps no idle connections, because the
/// admin server closes them. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct StatusClient(Client<HttpConnector, Empty<Bytes>>);

/// The reason why a sidecar's status could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("failed to connect: {0}")]
    Unreachable(#[source] hyper_util::client::legacy::Error),
    #[error("unexpected status {0}")]
    Status(http::StatusCode),
    #[error(transparent)]
    Body(#[from] ReadBodyError),
    #[error("no response within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Report(#[from] ReportError),
}

impl StatusClient {
    pub(super) fn new() -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_max_idle_per_host(0)
            .http1_max_buf_size(MAX_HEAD_BYTES);
        Self(builder.build_http())
    }

    /// Fetches the report of the pod `name`, whose sidecar listens on `address`. Cancel safe.
    pub(super) async fn fetch_report(
        &self,
        address: SocketAddr,
        namespace: &str,
        name: &str,
    ) -> Result<SidecarReport, FetchError> {
        let body = tokio::time::timeout(REQUEST_TIMEOUT, self.get_status(address))
            .await
            .map_err(|_| FetchError::Timeout)??;
        Ok(report::parse(&body, namespace, name)?)
    }

    async fn get_status(&self, address: SocketAddr) -> Result<Bytes, FetchError> {
        let request = Request::get(format!("http://{address}/status"))
            .header(header::CONNECTION, "close")
            .body(Empty::new())
            .expect("a socket address is a valid URI authority");

        let response = self
            .0
            .request(request)
            .await
            .map_err(FetchError::Unreachable)?;
        if response.status() != http::StatusCode::OK {
            return Err(FetchError::Status(response.status()));
        }

        Ok(read_body(response.into_body(), MAX_RESPONSE_BYTES).await?)
    }
}
