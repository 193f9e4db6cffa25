//! Sends requests to the API server.

use std::{error::Error as StdError, time::Duration};

use http::{Method, Request, StatusCode, header};
use k8s_openapi::{List, api::coordination::v1::Lease};
use kube::{
    Client, Config,
    client::{Body, ConfigExt as _},
};
use pawl_lock::{BackendError, backend::ErrorCategory, record::MAX_RECORD_BYTES};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tower::{BoxError, ServiceBuilder};

use super::{
    ApiAccess, KubernetesStore,
    errors::{self, ApiOperation},
};
use crate::{
    cas::store::RecordPage,
    connection::{dns::HttpResolver, manager::Dialer, pool},
};

/// The maximum size of a response body: a page of the largest records, whose quotes are escaped
/// once more.
const MAX_RESPONSE_BYTES: usize = PAGE_SIZE * 2 * MAX_RECORD_BYTES;

/// The number of Leases in a page that background work lists.
pub(super) const PAGE_SIZE: usize = 200;

impl Dialer for ApiAccess {
    /// The client reloads tokens and certificates when their files change.
    type Connection = Client;

    const SERVER: &'static str = "kubernetes";

    async fn dial(&self, _: usize, _: &CancellationToken) -> Result<Client, BackendError> {
        let config = match self {
            Self::Explicit(config) => (**config).clone(),
            Self::Inferred => Config::infer()
                .await
                .map_err(|error| errors::no_credentials(&error))?,
        };
        build_client(config).map_err(|error| errors::no_credentials(&error))
    }
}

impl KubernetesStore {
    /// Appends `path` to the URL of the namespace's Lease collection.
    pub(super) fn lease_url(&self, path: &str) -> String {
        format!(
            "/apis/coordination.k8s.io/v1/namespaces/{}/leases{path}",
            self.config.namespace
        )
    }

    /// Sends a request and decodes the response. `path` is relative to the namespace's Lease
    /// collection.
    ///
    /// Returns `None` if the object does not exist or has a different version.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        operation: ApiOperation,
        path: &str,
        body: Option<Value>,
    ) -> Result<Option<T>, BackendError> {
        let budget = &self.config.budget;
        let clock = &self.config.clock;
        budget.check_retry_after(operation, clock.now())?;

        let lease_url = self.lease_url(path);
        let (method, url) = match operation {
            ApiOperation::Get | ApiOperation::List | ApiOperation::Watch => {
                (Method::GET, lease_url)
            }
            // The timeout bounds how long after its arrival a write can take effect.
            ApiOperation::Create => (Method::POST, lease_url + "?timeout=5s"),
            ApiOperation::Update => (Method::PUT, lease_url + "?timeout=5s"),
            ApiOperation::Delete => (Method::DELETE, lease_url),
            ApiOperation::Review => (
                Method::POST,
                "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews".to_owned(),
            ),
        };
        let body = body.map_or_else(Body::empty, |body| body.to_string().into_bytes().into());
        let request = Request::builder()
            .method(method)
            .uri(url)
            .header(header::CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(errors::invalid_request)?;

        let client = self.connections.connection().await?;
        let sent_at = self.server_clock.start_request();
        let result =
            pool::complete_request(&client, client.send(request), MAX_RESPONSE_BYTES).await;
        let response = result.map_err(|error| self.transport_error(&*error))?;
        self.server_clock.observe_date(sent_at, response.headers());

        let retry_after = response.headers().get(header::RETRY_AFTER);
        if let Some(seconds) = retry_after.and_then(|value| value.to_str().ok()?.parse().ok()) {
            budget.record_retry_after(operation, clock.now(), Duration::from_secs(seconds));
        }

        match response.status() {
            StatusCode::CONFLICT => Ok(None),
            StatusCode::NOT_FOUND if operation != ApiOperation::Create => Ok(None),
            status if status.is_success() => {
                serde_json::from_slice(response.body()).map_err(|error| {
                    let message = "failed to parse the API server's response";
                    BackendError::new(
                        ErrorCategory::Protocol,
                        operation.failure_outcome(),
                        message,
                    )
                    .with_source(error)
                })
            }
            status => Err(self.response_error(status, response.body(), operation)),
        }
    }

    /// Converts the error of a request that got no response, and notes an outage.
    pub(super) fn transport_error(&self, error: &(dyn StdError + 'static)) -> BackendError {
        let error = errors::from_transport_error(error);
        if error.category() == ErrorCategory::Connection {
            self.last_outage.record();
        }
        error
    }

    /// Converts a response that is neither a success nor a conflict, and notes an outage.
    pub(super) fn response_error(
        &self,
        status: StatusCode,
        body: &[u8],
        operation: ApiOperation,
    ) -> BackendError {
        if status.is_server_error() {
            self.last_outage.record();
        }

        let error = errors::from_response(status, body, operation, self.config.namespace.as_str());
        // The health check passes without reviews, so a denied one must not fail it.
        if status == StatusCode::FORBIDDEN && operation != ApiOperation::Review {
            self.last_outage.explain_denial(error)
        } else {
            error
        }
    }

    /// Lists one page of the records that `query` selects. Also returns the list's
    /// `resourceVersion`.
    pub(super) async fn list_page(
        &self,
        query: &str,
        continue_token: Option<String>,
        limit: usize,
    ) -> Result<(RecordPage, String), BackendError> {
        let continue_token = continue_token.unwrap_or_default();
        let path = format!("?{query}&limit={limit}&continue={continue_token}");
        let list: Option<List<Lease>> = self.send(ApiOperation::List, &path, None).await?;
        let List { items, metadata } = list.unwrap_or_default();

        let records = items
            .into_iter()
            .filter_map(|lease| self.lease_mapper.named_record(lease));
        let page = RecordPage {
            records: records.collect(),
            next_cursor: metadata.continue_.filter(|next| !next.is_empty()),
        };
        Ok((page, metadata.resource_version.unwrap_or_default()))
    }
}

/// Builds a client without buffering, automatic retries or logging, because the callers take care
/// of those.
fn build_client(mut config: Config) -> Result<Client, kube::Error> {
    let user_agent = concat!("pawl-sidecar/", env!("CARGO_PKG_VERSION"));
    config.headers.push((
        header::USER_AGENT,
        header::HeaderValue::from_static(user_agent),
    ));

    let tls =
        config.rustls_https_connector_with_connector(pool::tcp_connector(HttpResolver::Backend))?;
    // Close idle connections before the API server does, which is after 90 s.
    let client = pool::client_builder(Duration::from_mins(1)).build::<_, Body>(tls);

    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(client);
    Ok(Client::new(service, config.default_namespace.clone()))
}
