//! Sends requests to the API server.

use std::time::Duration;

use http::{Method, Request, StatusCode, header};
use k8s_openapi::{List, api::coordination::v1::Lease};
use kube::{
    Client, Config,
    client::{Body, ConfigExt as _},
};
use pawl_lock::{BackendError, backend::ErrorCategory};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tower::{BoxError, ServiceBuilder};

use super::{
    ApiAccess, KubernetesStore,
    budget::URGENT_WAIT,
    errors::{self, Operation},
};
use crate::{
    cas::store::RecordPage,
    connection::{manager::Dialer, pool},
};

impl Dialer for ApiAccess {
    /// The client reloads tokens and certificates when their files change.
    type Connection = Client;

    async fn dial(&self, _: usize, _: &CancellationToken) -> Result<Client, BackendError> {
        let config = match self {
            Self::Given(config) => (**config).clone(),
            Self::Inferred => Config::infer()
                .await
                .map_err(|error| errors::no_access(&error))?,
        };
        connect(config).map_err(|error| errors::no_access(&error))
    }
}

impl KubernetesStore {
    /// Appends `path` to the URL of the namespace's Lease collection.
    pub(super) fn url(&self, path: &str) -> String {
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
        operation: Operation,
        path: &str,
        body: Option<Value>,
    ) -> Result<Option<T>, BackendError> {
        let budget = &self.config.budget;
        let clock = &self.config.clock;
        budget.may_send(clock.now(), URGENT_WAIT)?;

        let namespace = self.config.namespace.as_str();
        let lease_url = self.url(path);
        let (method, url) = match operation {
            Operation::Get | Operation::List | Operation::Watch => (Method::GET, lease_url),
            // The timeout bounds how long after its arrival a write can take effect.
            Operation::Create => (Method::POST, lease_url + "?timeout=5s"),
            Operation::Update => (Method::PUT, lease_url + "?timeout=5s"),
            Operation::Delete => (Method::DELETE, lease_url),
            Operation::Review => (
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
            .map_err(errors::not_a_request)?;

        let client = self.link.connection().await?;
        let sent_at = self.server_clock.start_request();
        let result = pool::exchange(&client, client.send(request)).await;
        let response = result.map_err(|error| errors::unanswered(&*error))?;
        self.server_clock.observe_date(sent_at, response.headers());

        let retry_after = response.headers().get(header::RETRY_AFTER);
        if let Some(seconds) = retry_after.and_then(|value| value.to_str().ok()?.parse().ok()) {
            budget.pause(clock.now(), Duration::from_secs(seconds));
        }

        match response.status() {
            StatusCode::CONFLICT => Ok(None),
            StatusCode::NOT_FOUND if operation != Operation::Create => Ok(None),
            status if status.is_success() => {
                serde_json::from_slice(response.body()).map_err(|error| {
                    let message = "the answer of the API server cannot be parsed";
                    BackendError::new(ErrorCategory::Protocol, operation.outcome(), message)
                        .with_source(error)
                })
            }
            status => Err(errors::refused(
                status,
                response.body(),
                operation,
                namespace,
            )),
        }
    }

    /// Lists one page of the records that `query` selects. Also returns the list's
    /// `resourceVersion`.
    pub(super) async fn page(
        &self,
        query: &str,
        continue_token: Option<String>,
    ) -> Result<(RecordPage, String), BackendError> {
        let continue_token = continue_token.unwrap_or_default();
        let path = format!("?{query}&limit=200&continue={continue_token}");
        let list: Option<List<Lease>> = self.send(Operation::List, &path, None).await?;
        let List { items, metadata } = list.unwrap_or_default();

        let records = items
            .into_iter()
            .filter_map(|lease| self.leases.named(lease));
        let page = RecordPage {
            records: records.collect(),
            next: metadata.continue_.filter(|next| !next.is_empty()),
        };
        Ok((page, metadata.resource_version.unwrap_or_default()))
    }
}

/// Builds a client without buffering, automatic retries or logging, because the callers take care
/// of those.
fn connect(mut config: Config) -> Result<Client, kube::Error> {
    let user_agent = concat!("pawl-sidecar/", env!("CARGO_PKG_VERSION"));
    config.headers.push((
        header::USER_AGENT,
        header::HeaderValue::from_static(user_agent),
    ));

    let tls = config.rustls_https_connector_with_connector(pool::tcp())?;
    // Close idle connections before the API server does, which is after 90 s.
    let client = pool::builder(Duration::from_mins(1)).build::<_, Body>(tls);

    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(client);
    Ok(Client::new(service, config.default_namespace.clone()))
}
