//! Requests to the API server.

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
    /// It reloads tokens and certificates from their files when they change.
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
    pub(super) fn url(&self, path: &str) -> String {
        format!(
            "/apis/coordination.k8s.io/v1/namespaces/{}/leases{path}",
            self.config.namespace
        )
    }

    /// Sends a request; `path` follows that of the namespace's Leases. Answers `None` if the object is missing or has another version.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        operation: Operation,
        path: &str,
        body: Option<Value>,
    ) -> Result<Option<T>, BackendError> {
        let (budget, clock) = (&self.config.budget, &self.config.clock);
        budget.may_send(clock.now(), URGENT_WAIT)?;
        let namespace = self.config.namespace.as_str();
        let leases = self.url(path);
        let (method, url) = match operation {
            Operation::Get | Operation::List | Operation::Watch => (Method::GET, leases),
            // A write never takes effect later than this after its arrival.
            Operation::Create => (Method::POST, leases + "?timeout=5s"),
            Operation::Update => (Method::PUT, leases + "?timeout=5s"),
            Operation::Delete => (Method::DELETE, leases),
            Operation::Review => (
                Method::POST,
                "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews".to_owned(),
            ),
        };
        let body = body.map_or_else(Body::empty, |body| body.to_string().into_bytes().into());
        let request = Request::builder().method(method).uri(url);
        let request = request
            .header(header::CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(errors::not_a_request)?;
        let client = self.link.connection().await?;
        let sent = self.server_clock.start_request();
        let answer = pool::exchange(&client, client.send(request)).await;
        let answer = answer.map_err(|error| errors::unanswered(&*error))?;
        self.server_clock.observe_date(sent, answer.headers());

        let pause = answer.headers().get(header::RETRY_AFTER);
        if let Some(seconds) = pause.and_then(|pause| pause.to_str().ok()?.parse().ok()) {
            budget.pause(clock.now(), Duration::from_secs(seconds));
        }
        match answer.status() {
            StatusCode::CONFLICT => Ok(None),
            StatusCode::NOT_FOUND if operation != Operation::Create => Ok(None),
            status if status.is_success() => {
                serde_json::from_slice(answer.body()).map_err(|error| {
                    let what = "the answer of the API server cannot be parsed";
                    BackendError::new(ErrorCategory::Protocol, operation.outcome(), what)
                        .with_source(error)
                })
            }
            status => Err(errors::refused(status, answer.body(), operation, namespace)),
        }
    }

    /// A page of the records that a query selects, and the version of the list.
    pub(super) async fn page(
        &self,
        query: &str,
        from: Option<String>,
    ) -> Result<(RecordPage, String), BackendError> {
        let from = from.unwrap_or_default();
        let path = format!("?{query}&limit=200&continue={from}");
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

/// Creates a client without buffering, automatic retries and logging, because the callers are responsible for them.
fn connect(mut config: Config) -> Result<Client, kube::Error> {
    let agent = concat!("pawl-sidecar/", env!("CARGO_PKG_VERSION"));
    config
        .headers
        .push((header::USER_AGENT, header::HeaderValue::from_static(agent)));
    let tls = config.rustls_https_connector_with_connector(pool::tcp())?;
    // The API server closes a connection that is idle for 90 s.
    let client = pool::builder(Duration::from_mins(1)).build::<_, Body>(tls);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(client);
    Ok(Client::new(service, config.default_namespace.clone()))
}
