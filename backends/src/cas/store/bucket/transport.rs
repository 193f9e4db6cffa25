//! Sends the requests of `object_store` on the sidecar's own connections, and names the remedy for each refusal.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Response};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{
    self, Client,
    connect::{HttpConnector as Tcp, capture_connection},
};
use object_store::{
    ClientOptions, UpdateVersion,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
        HttpResponse, HttpService,
    },
};
use pawl_crds::conditions::reasons;
use pawl_kit::tls::tls_explanation;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use tokio_util::sync::CancellationToken;

use crate::{
    ValueSource,
    cas::server_clock::ServerClock,
    connection::{
        manager::{ConnectionManager, Dialer},
        pool,
    },
};

/// How long an idle connection is kept. S3 closes one after some seconds, and a write that meets this has an unknown outcome.
const IDLE: Duration = Duration::from_secs(4);

type Http = Client<HttpsConnector<Tcp>, HttpRequestBody>;

tokio::task_local! {
    /// The version that a deletion compares. `object_store` has no argument for it.
    pub(super) static DELETE_IF: Option<UpdateVersion>;
}

#[derive(Clone)]
pub(super) struct Transport {
    link: ConnectionManager<Clients>,
    bucket: String,
    server_clock: Arc<ServerClock>,
}

struct Clients(ValueSource<Arc<rustls::ClientConfig>>);

impl Dialer for Clients {
    type Connection = Http;

    async fn dial(&self, _: usize, _: &CancellationToken) -> Result<Http, BackendError> {
        Ok(pool::builder(IDLE).build((pool::tcp(), self.0()?).into()))
    }
}

impl Transport {
    pub(super) fn new(
        tls: ValueSource<Arc<rustls::ClientConfig>>,
        bucket: &str,
        server_clock: Arc<ServerClock>,
    ) -> Self {
        Self {
            link: ConnectionManager::to(Clients(tls), Arc::default()),
            bucket: bucket.to_owned(),
            server_clock,
        }
    }

    async fn send(&self, mut request: HttpRequest) -> Result<Response<Bytes>, BackendError> {
        if request.method() == Method::DELETE
            && let Ok(Some(known)) = DELETE_IF.try_with(Clone::clone)
        {
            let value = known.e_tag.and_then(|value| value.parse().ok());
            let missing =
                || BackendError::not_applied(ErrorCategory::Config, "an object has no version");
            request
                .headers_mut()
                .insert(http::header::IF_MATCH, value.ok_or_else(missing)?);
        }
        let (uri, bucket) = (request.uri(), &self.bucket);
        let host = uri.authority().map_or("", |host| host.as_str());
        let is_bucket = host.starts_with(bucket) || uri.path().replace("%2D", "-").contains(bucket);
        let server = if is_bucket {
            format!("the bucket {bucket} at {host}")
        } else {
            format!("{host}, which is asked for the pod's identity (or set credentialsSecretRef),")
        };
        let client = self.link.connection().await?;
        let sent = self.server_clock.start_request();
        let answer = pool::exchange(&client, request_on(&client, request)).await;
        let answer = answer.map_err(|error| pool::unanswered(&server, &*error, tls_explanation))?;
        if is_bucket {
            self.server_clock.observe_date(sent, answer.headers());
        }
        refusal(&server, is_bucket, &answer).map_or(Ok(answer), Err)
    }
}

async fn request_on(
    client: &Http,
    mut request: HttpRequest,
) -> Result<Response<Incoming>, legacy::Error> {
    let written_on = (request.method() == Method::PUT).then(|| capture_connection(&mut request));
    let answer = client.request(request).await?;
    // MinIO closes the connection after a refused write, and does not announce that.
    if let Some(refused_on) = written_on.filter(|_| !answer.status().is_success())
        && let Some(connection) = &*refused_on.connection_metadata()
    {
        connection.poison();
    }
    Ok(answer)
}

/// The error for an answer that is neither a success nor a condition that does not hold.
fn refusal(server: &str, is_bucket: bool, answer: &Response<Bytes>) -> Option<BackendError> {
    let (status, body) = (
        answer.status().as_u16(),
        String::from_utf8_lossy(answer.body()),
    );
    // The rest of the body may repeat credentials.
    let code = body
        .split_once("<Code>")
        .and_then(|(_, rest)| rest.split('<').next());
    let code = code.filter(|code| code.len() < 64).unwrap_or_default();
    let message = |what: &str| {
        format!(
            "{server} {what} ({})",
            format!("{status} {code}").trim_end()
        )
    };
    let (reason, what) = match (status, code) {
        (200..300 | 304 | 412, _)
        | (404, "NoSuchKey" | "BlobNotFound")
        | (409, "ConditionalRequestConflict" | "OperationAborted" | "BlobAlreadyExists") => {
            return None;
        }
        (507, _) => {
            return Some(BackendError::not_applied(
                ErrorCategory::Full,
                message("is out of space"),
            ));
        }
        (408 | 429 | 499 | 500 | 502.., _) | (_, "RequestTimeout" | "IncompleteBody") => {
            return Some(BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::Unknown,
                message("cannot serve now"),
            ));
        }
        _ if !is_bucket => (
            reasons::AUTH_FAILED,
            "refuses it: check the role of the service account",
        ),
        (_, "NoSuchBucket" | "ContainerNotFound") => (
            reasons::SCHEMA_MISSING,
            "does not exist: create it, or correct url",
        ),
        (
            _,
            "PermanentRedirect"
            | "AuthorizationHeaderMalformed"
            | "IllegalLocationConstraintException",
        ) => (reasons::UNREACHABLE, "is in another region: correct region"),
        (_, "ExpiredToken" | "TokenRefreshRequired") => (
            reasons::AUTH_FAILED,
            "refuses expired credentials: renew them",
        ),
        (_, "RequestTimeTooSkewed") => (
            reasons::AUTH_FAILED,
            "refuses the time of the request: set the node's clock",
        ),
        (403, "AccessDenied" | "AuthorizationPermissionMismatch") => (
            reasons::AUTH_FAILED,
            "denies access: allow to list the bucket, and to get, put and delete objects",
        ),
        (401 | 403, _) => (
            reasons::AUTH_FAILED,
            "refuses the credentials: correct or renew them",
        ),
        _ => (
            reasons::VERSION_UNSUPPORTED,
            "does not answer as a bucket with conditional writes does: check endpoint",
        ),
    };
    Some(BackendError::not_applied(ErrorCategory::Config, message(what)).with_reason(reason))
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let answer = self.send(request).await;
        let answer = answer.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        Ok(answer.map(Into::into))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}
