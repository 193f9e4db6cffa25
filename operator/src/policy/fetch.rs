//! Reads `/status` from a sidecar's admin server.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};

use super::report::{self, Report, ReportError};

/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Longest answer, in bytes. A sidecar serves at most 16 policies.
const MAX_ANSWER_BYTES: usize = 256 * 1024;

/// The HTTP client. It keeps no idle connections, because the admin server closes them. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Fetch(Client<HttpConnector, Empty<Bytes>>);

/// Why a sidecar's status could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("cannot be reached: {0}")]
    Unreachable(#[source] hyper_util::client::legacy::Error),
    #[error("answers with {0}")]
    Status(http::StatusCode),
    #[error("the answer is incomplete or too long: {0}")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("does not answer within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Report(#[from] ReportError),
}

impl Fetch {
    pub(super) fn new() -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        Self(builder.pool_max_idle_per_host(0).build_http())
    }

    /// Reads the report of the pod `name`, whose sidecar listens at `address`. Cancel safe.
    pub(super) async fn report(
        &self,
        address: SocketAddr,
        namespace: &str,
        name: &str,
    ) -> Result<Report, FetchError> {
        let answer = tokio::time::timeout(TIMEOUT, self.status(address)).await;
        let answer = answer.map_err(|_| FetchError::Timeout)??;
        Ok(report::parse(&answer, namespace, name)?)
    }

    async fn status(&self, address: SocketAddr) -> Result<Bytes, FetchError> {
        let request = Request::get(format!("http://{address}/status"))
            .header(header::CONNECTION, "close")
            .body(Empty::new())
            .expect("an address is an authority");
        let answer = self.0.request(request).await;
        let answer = answer.map_err(FetchError::Unreachable)?;
        if answer.status() != http::StatusCode::OK {
            return Err(FetchError::Status(answer.status()));
        }
        let body = Limited::new(answer.into_body(), MAX_ANSWER_BYTES);
        let body = body.collect().await.map_err(FetchError::Body)?;
        Ok(body.to_bytes())
    }
}
