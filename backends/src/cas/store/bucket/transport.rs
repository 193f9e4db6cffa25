//! Sends `object_store`'s requests over the sidecar's own connections, and converts error responses
//! to messages that say how to fix the problem.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Response, Uri};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{self, Client, connect::capture_connection};
use object_store::{
    ClientOptions, UpdateVersion,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
        HttpResponse, HttpService,
    },
};
use pawl_kit::tls::tls_explanation;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory, status_reasons},
};
use tokio_util::sync::CancellationToken;

use super::{identity::IdentityHosts, proxy::ProxyConnector, server::ServerCheck};
use crate::{
    ValueSource,
    cas::server_clock::ServerClock,
    connection::{
        dns::{self, HttpResolver},
        manager::{ConnectionManager, Dialer},
        pool,
    },
};

/// How long an idle connection is kept. S3 closes idle connections after a few seconds, and a write
/// that races with that has an unknown outcome.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The maximum size of a response body. The largest is a listing of 5,000 objects from Azure.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

type PooledClient = Client<HttpsConnector<ProxyConnector>, HttpRequestBody>;

tokio::task_local! {
    /// The version that the current deletion is conditional on. It is passed as a task-local,
    /// because `object_store` has no parameter for it.
    pub(super) static DELETE_PRECONDITION: Option<UpdateVersion>;
}

/// The HTTP transport that `object_store` uses instead of its built-in one.
#[derive(Clone)]
pub(super) struct BucketTransport {
    connections: ConnectionManager<BucketDialer>,
    destination: Destination,
}

/// Where the requests of a transport go.
#[derive(Clone)]
pub(super) enum Destination {
    /// To the server of a bucket, which the policy chooses.
    Bucket {
        name: String,
        server_clock: Arc<ServerClock>,
        server_check: Arc<ServerCheck>,
        /// The only allowed servers, if the requests carry the process's identity.
        allowed_hosts: Option<IdentityHosts>,
    },
    /// To the services that provide the process's identity, which its environment chooses.
    IdentityService,
}

/// Creates a connection pool with the current TLS settings.
struct BucketDialer {
    connector: ProxyConnector,
    tls: ValueSource<Arc<rustls::ClientConfig>>,
}

impl Dialer for BucketDialer {
    type Connection = PooledClient;

    const SERVER: &'static str = "bucket";

    async fn dial(&self, _: usize, _: &CancellationToken) -> Result<PooledClient, BackendError> {
        let Self { connector, tls } = self;
        Ok(pool::client_builder(IDLE_TIMEOUT).build((connector.clone(), tls()?).into()))
    }
}

impl BucketTransport {
    pub(super) fn new(
        tls: ValueSource<Arc<rustls::ClientConfig>>,
        destination: Destination,
    ) -> Self {
        let connector = ProxyConnector::from_env(match destination {
            Destination::Bucket { .. } => HttpResolver::Backend,
            Destination::IdentityService => HttpResolver::IdentityService,
        });
        Self {
            connections: ConnectionManager::with_dialer(
                BucketDialer { connector, tls },
                Arc::default(),
            ),
            destination,
        }
    }

    async fn send(&self, mut request: HttpRequest) -> Result<Response<Bytes>, BackendError> {
        if request.method() == Method::DELETE
            && let Ok(Some(expected)) = DELETE_PRECONDITION.try_with(Clone::clone)
        {
            let e_tag = expected.e_tag.and_then(|e_tag| e_tag.parse().ok());
            let missing = || {
                BackendError::not_applied(
                    ErrorCategory::Config,
                    "cannot delete an object conditionally: it has no ETag",
                )
            };
            request
                .headers_mut()
                .insert(http::header::IF_MATCH, e_tag.ok_or_else(missing)?);
        }

        let server = self.describe_server(request.uri());
        let mut server_clock = None;
        if let Destination::Bucket {
            server_clock: clock,
            allowed_hosts,
            ..
        } = &self.destination
        {
            // This is the final URL, because neither hyper nor `object_store` follows a redirect.
            let url = request.uri();
            dns::check_ip_literal(url.host().unwrap_or_default())
                .map_err(|error| BackendError::from(&error))?;
            if let Some(allowed_hosts) = allowed_hosts {
                allowed_hosts.check(url)?;
            }
            server_clock = Some(clock);
        }

        let is_bucket = server_clock.is_some();
        let is_write = request.method() == Method::PUT;
        let outcome = if request.method().is_safe() {
            CallOutcome::NotApplied
        } else {
            CallOutcome::Unknown
        };
        let client = self.connections.connection().await?;
        let timing = server_clock.map(|clock| (clock, clock.start_request()));
        let request = send_request(&client, request);
        let result = pool::complete_request(&client, request, MAX_RESPONSE_BYTES).await;
        let response =
            result.map_err(|error| pool::transport_error(&server, &*error, tls_explanation))?;
        if let Some((clock, sent_at)) = timing {
            clock.observe_date(sent_at, response.headers());
        }

        // Each response is checked, because one endpoint may lead to several servers.
        if let Destination::Bucket { server_check, .. } = &self.destination {
            let result = server_check.observe(response.headers());
            result.map_err(|error| error.with_outcome(outcome))?;
        }

        classify_response(&server, is_bucket, is_write, &response).map_or(Ok(response), Err)
    }

    /// Names the server of a request, as the subject of an error message.
    fn describe_server(&self, url: &Uri) -> String {
        let host = url.authority().map_or("", |host| host.as_str());
        let proxy = self.connections.dialer().connector.proxy_for(url);
        let route = proxy.map(|proxy| format!(" (through the proxy {})", proxy.uri()));
        let route = route.unwrap_or_default();

        match &self.destination {
            Destination::Bucket { name, .. } => format!("the bucket {name} at {host}{route}"),
            Destination::IdentityService => format!(
                "the pod's identity provider at {host}{route} (used because credentialsSecretRef \
                 is not set)"
            ),
        }
    }
}

/// Returns the transport's own error, if that is what `object_store` has wrapped.
pub(super) fn find_error(error: &object_store::Error) -> Option<BackendError> {
    pool::error_chain(error).find_map(|cause| cause.downcast_ref().cloned())
}

/// Sends a request. If it is a write and is rejected, its connection is not reused.
async fn send_request(
    client: &PooledClient,
    mut request: HttpRequest,
) -> Result<Response<Incoming>, legacy::Error> {
    let captured = (request.method() == Method::PUT).then(|| capture_connection(&mut request));
    let response = client.request(request).await?;

    // MinIO closes the connection after it rejects a write, without announcing that in the
    // response.
    if let Some(captured) = captured.filter(|_| !response.status().is_success())
        && let Some(connection) = &*captured.connection_metadata()
    {
        connection.poison();
    }
    Ok(response)
}

/// Returns the error for a response, or `None` if it reports success, a missing object or a failed
/// precondition. `is_bucket` is false if the response comes from an identity service.
fn classify_response(
    server: &str,
    is_bucket: bool,
    is_write: bool,
    response: &Response<Bytes>,
) -> Option<BackendError> {
    let status = response.status().as_u16();
    let body = String::from_utf8_lossy(response.body());

    // Report only the error code, because the rest of the body may echo credentials.
    let code = xml_text(&body, "<Code>").filter(|code| code.len() < 64);
    let code = code.unwrap_or_default();
    let explanation = xml_text(&body, "<Message>").unwrap_or_default();

    let message = |problem: &str| {
        format!(
            "{server} {problem} ({})",
            format!("{status} {code}").trim_end()
        )
    };

    let (reason, problem) = match (status, code) {
        (200..300 | 304 | 412, _)
        | (404, "NoSuchKey" | "BlobNotFound")
        | (409, "ConditionalRequestConflict" | "OperationAborted" | "BlobAlreadyExists") => {
            return None;
        }
        (507, _) | (_, "XMinioAdminBucketQuotaExceeded") => {
            return Some(BackendError::not_applied(
                ErrorCategory::Full,
                message("is out of space"),
            ));
        }
        (408 | 429 | 499 | 500 | 502.., _)
        | (_, "RequestTimeout" | "IncompleteBody" | "IDPCommunicationError") => {
            return Some(BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::Unknown,
                message("is temporarily unavailable"),
            ));
        }
        _ if !is_bucket => (
            status_reasons::AUTH_FAILED,
            "rejected the request: check the service account's role",
        ),
        _ => explain_refusal(status, code, explanation, is_write),
    };

    Some(BackendError::not_applied(ErrorCategory::Config, message(problem)).with_reason(reason))
}

/// Returns the reason and the remedy for a request that the bucket has refused. `explanation` is
/// the server's own text, which is needed because S3 uses one `code` for many causes.
fn explain_refusal(
    status: u16,
    code: &str,
    explanation: &str,
    is_write: bool,
) -> (&'static str, &'static str) {
    let text = format!("{code} {explanation}").to_ascii_lowercase();
    let mentions = |word| text.contains(word);

    match (status, code) {
        (_, "NoSuchBucket" | "ContainerNotFound") => (
            status_reasons::SCHEMA_MISSING,
            "does not exist: create it, or fix the url",
        ),
        (
            _,
            "PermanentRedirect"
            | "AuthorizationHeaderMalformed"
            | "IllegalLocationConstraintException",
        ) => (
            status_reasons::UNREACHABLE,
            "is in another region: set the correct region",
        ),
        (_, "ExpiredToken" | "TokenRefreshRequired") => (
            status_reasons::AUTH_FAILED,
            "rejected the credentials as expired: refresh them",
        ),
        (_, "RequestTimeTooSkewed") => (
            status_reasons::AUTH_FAILED,
            "rejected the request's timestamp: synchronize the node's clock",
        ),
        (403, "AccessDenied") if mentions("kms:") => (
            status_reasons::AUTH_FAILED,
            "denied access to its KMS key: grant kms:GenerateDataKey and kms:Decrypt",
        ),
        // S3 does not say which statement of a policy denied the write.
        (403, "AccessDenied") if is_write => (
            status_reasons::AUTH_FAILED,
            "denied a write: grant permission to put objects or, if the bucket policy requires \
             encryption headers, set serverSideEncryption and kmsKeyId to match it",
        ),
        (400 | 501, _) if mentions("content-md5") => (
            status_reasons::WRITE_REJECTED,
            "requires a checksum with each write: set checksum: SHA256",
        ),
        (400 | 501, _) if mentions("checksum") => (
            status_reasons::WRITE_REJECTED,
            "rejected the write's checksum: set or remove the checksum field",
        ),
        (400 | 404 | 501, _) if mentions("kms") || mentions("encrypt") => (
            status_reasons::WRITE_REJECTED,
            "rejected the encryption settings: check serverSideEncryption and kmsKeyId, and that \
             the key exists and is enabled",
        ),
        (403, "AccessDenied" | "AuthorizationPermissionMismatch") => (
            status_reasons::AUTH_FAILED,
            "denied access: grant permission to list the bucket, and to get, put and delete \
             objects",
        ),
        (401 | 403, _) => (
            status_reasons::AUTH_FAILED,
            "rejected the credentials: check that they are correct and have not expired",
        ),
        (501, _) => (
            status_reasons::VERSION_UNSUPPORTED,
            "does not support conditional writes: use a server that does",
        ),
        _ => (
            status_reasons::UNEXPECTED_RESPONSE,
            "does not appear to be a bucket that supports conditional writes: check the endpoint",
        ),
    }
}

/// Returns the text that follows the first `start_tag` in an XML document.
fn xml_text<'a>(document: &'a str, start_tag: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(start_tag)?;
    rest.split('<').next()
}

#[async_trait::async_trait]
impl HttpService for BucketTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let result = self.send(request).await;
        let response = result.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        Ok(response.map(Into::into))
    }
}

impl HttpConnector for BucketTransport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl fmt::Debug for BucketTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BucketTransport")
    }
}
