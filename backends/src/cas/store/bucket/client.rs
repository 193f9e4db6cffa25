//! The `object_store` client of a policy, which is rebuilt when the policy's secret files change.

use std::sync::Arc;

use object_store::{
    Error, ObjectStore, RetryConfig, aws::AmazonS3Builder, azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder, list::PaginatedListStore,
};
use parking_lot::Mutex;
use pawl_kit::secrets::Fingerprint;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory, status_reasons},
    url::UrlParts,
};

use super::{
    BucketConfig,
    server::ServerCheck,
    tokens::TokenRefresh,
    transport::{self, BucketTransport, Destination},
};
use crate::{Login, cas::server_clock::ServerClock};

type SharedObjectStore = Arc<dyn BucketApi>;

/// The requests that the clients of all providers support.
pub(super) trait BucketApi: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> BucketApi for T {}

/// Builds and caches the `object_store` client for one bucket.
pub(super) struct BucketClient {
    pub(super) config: BucketConfig,
    pub(super) server_clock: Arc<ServerClock>,
    pub(super) server_check: Arc<ServerCheck>,
    token_refresh: Arc<TokenRefresh>,
    /// The current client, and the fingerprint of the secret files that it was built from.
    cached: Mutex<Option<(Option<Fingerprint>, SharedObjectStore)>>,
}

impl BucketClient {
    pub(super) fn new(config: BucketConfig) -> Self {
        Self {
            server_clock: Arc::new(ServerClock::new(config.clock.clone())),
            server_check: Arc::new(ServerCheck::new(config.requires_safe_class)),
            token_refresh: Arc::new(TokenRefresh::new(config.clock.clone())),
            config,
            cached: Mutex::new(None),
        }
    }

    /// Returns the scheme of the bucket's URL, and the bucket's name.
    pub(super) fn scheme_and_bucket(&self) -> (&str, &str) {
        let url = UrlParts::split(&self.config.url);
        (url.scheme, url.server)
    }

    /// Returns the cached client, or builds one with the current credentials.
    pub(super) fn object_store(&self) -> Result<SharedObjectStore, BackendError> {
        let mut cached = self.cached.lock();
        if let Some((_, store)) = &*cached {
            return Ok(Arc::clone(store));
        }

        let fingerprint = (self.config.secrets_fingerprint)();
        // The library's error is dropped, because its message may quote the credentials.
        let store = self.build((self.config.login)()?.as_ref()).map_err(|_| {
            let message = "invalid bucket credentials: for gs://, the password must be a service \
                           account's JSON key; for az://, the username must be the storage \
                           account and the password its key";
            BackendError::not_applied(ErrorCategory::Config, message)
        })?;

        *cached = Some((fingerprint, Arc::clone(&store)));
        Ok(store)
    }

    /// Drops the cached client if the secret files have changed, so that the next request uses the
    /// new ones.
    pub(super) fn reload_if_changed(&self) {
        let fingerprint = (self.config.secrets_fingerprint)();
        self.cached
            .lock()
            .take_if(|(built_from, _)| *built_from != fingerprint);
    }

    /// Converts the error of a request, and checks for new credentials in case they caused it.
    pub(super) fn convert_error(&self, error: &Error) -> BackendError {
        self.reload_if_changed();

        let classified = transport::find_error(error).map(|it| self.token_refresh.explain(it));
        classified.unwrap_or_else(|| {
            let message = format!(
                "unexpected response from {}: check the endpoint and credentials ({error})",
                self.config.url
            );
            BackendError::new(ErrorCategory::Config, CallOutcome::Unknown, message)
                .with_reason(status_reasons::UNEXPECTED_RESPONSE)
        })
    }

    /// Builds the client. Without a `login`, it takes the process's identity from a second client,
    /// because only that one may reach a metadata service.
    fn build(&self, login: Option<&Login>) -> Result<SharedObjectStore, Error> {
        let (scheme, bucket) = self.scheme_and_bucket();
        let identity_hosts = self.config.identity_hosts.clone();
        let transport = self.transport(Destination::Bucket {
            name: bucket.to_owned(),
            server_clock: Arc::clone(&self.server_clock),
            server_check: Arc::clone(&self.server_check),
            allowed_hosts: identity_hosts.filter(|_| login.is_none()),
        });

        Ok(match scheme {
            "gs" => Arc::new(self.google(login)?.with_http_connector(transport).build()?),
            "az" => Arc::new(self.azure(login)?.with_http_connector(transport).build()?),
            _ => Arc::new(self.s3(login)?.with_http_connector(transport).build()?),
        })
    }

    fn transport(&self, destination: Destination) -> BucketTransport {
        let tls = match destination {
            Destination::Bucket { .. } => &self.config.tls,
            Destination::IdentityService => &self.config.identity_tls,
        };
        BucketTransport::new(Arc::clone(tls), destination)
    }

    fn google(&self, login: Option<&Login>) -> Result<GoogleCloudStorageBuilder, Error> {
        let (_, bucket) = self.scheme_and_bucket();
        let mut builder = match login {
            Some(login) => {
                GoogleCloudStorageBuilder::new().with_service_account_key(login.password.expose())
            }
            None => GoogleCloudStorageBuilder::from_env(),
        };
        builder = builder.with_bucket_name(bucket).with_retry(no_retries());

        if login.is_none() {
            let transport = self.transport(Destination::IdentityService);
            let identity = builder.clone().with_http_connector(transport).build()?;
            let tokens = self.token_refresh.with_fallback(identity.credentials());
            builder = builder.with_credentials(tokens);
        }
        if let Some(endpoint) = &self.config.endpoint {
            builder = builder.with_base_url(endpoint);
        }
        Ok(builder)
    }

    fn azure(&self, login: Option<&Login>) -> Result<MicrosoftAzureBuilder, Error> {
        let (_, container) = self.scheme_and_bucket();
        let endpoint = self.config.endpoint.clone().unwrap_or_default();
        // The endpoint has the form `https://<account>.blob.core.windows.net`.
        let account = endpoint.split(['/', '.']).nth(2).unwrap_or_default();
        let mut builder = match login {
            Some(login) => MicrosoftAzureBuilder::new()
                .with_account(&login.username)
                .with_access_key(login.password.expose()),
            None => MicrosoftAzureBuilder::from_env().with_account(account),
        };
        builder = builder
            .with_container_name(container)
            .with_retry(no_retries());

        if login.is_none() {
            let transport = self.transport(Destination::IdentityService);
            let identity = builder.clone().with_http_connector(transport).build()?;
            let tokens = self.token_refresh.with_fallback(identity.credentials());
            builder = builder.with_credentials(tokens);
        }
        Ok(builder.with_endpoint(endpoint))
    }

    fn s3(&self, login: Option<&Login>) -> Result<AmazonS3Builder, Error> {
        let (_, bucket) = self.scheme_and_bucket();
        let mut builder = match login {
            Some(login) => AmazonS3Builder::new()
                .with_access_key_id(&login.username)
                .with_secret_access_key(login.password.expose()),
            None => AmazonS3Builder::from_env(),
        };
        builder = builder.with_bucket_name(bucket).with_retry(no_retries());

        // This comes before the policy's region, which would choose the host of the token service.
        if login.is_none() {
            let transport = self.transport(Destination::IdentityService);
            let identity = builder.clone().with_http_connector(transport).build()?;
            let tokens = self.token_refresh.with_fallback(identity.credentials());
            builder = builder.with_credentials(tokens);
        }

        let config = &self.config;
        for (key, value) in [
            // Unlike `aws_endpoint`, this setting takes precedence over every endpoint in the
            // environment.
            ("aws_endpoint_url_s3", &config.endpoint),
            ("aws_region", &config.region),
            ("aws_server_side_encryption", &config.server_side_encryption),
            ("aws_sse_kms_key_id", &config.kms_key_id),
            ("aws_checksum_algorithm", &config.checksum),
        ] {
            if let Some(value) = value {
                builder = builder.with_config(key.parse()?, value);
            }
        }
        Ok(builder.with_disable_bulk_delete(true))
    }
}

fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}
