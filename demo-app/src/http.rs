//! An HTTP/1.1 client for a single server. It wraps hyper-util's pooled client and adds timeouts
//! and a size limit.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::http::{request::Builder, uri::Authority};
use hyper::{Method, Request, Response};
use hyper_util::client::legacy::{self, ResponseFuture, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tokio::net::UnixStream;

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const MAX_IDLE_CONNECTIONS: usize = 64;
/// A connection that has been idle for longer than this is not reused. The server might close it
/// just as a request arrives, which would leave the outcome unknown.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The address is malformed or has an unsupported scheme.
    #[error("`{0}` is not a valid address; use http://HOST:PORT or unix:/PATH")]
    InvalidAddress(String),
    /// Connecting failed, so nothing was sent. The fields are the address and the cause.
    #[error("cannot connect to {0}: {1}")]
    Connect(String, String),
    /// The request may have been sent, but no complete response arrived, so its outcome is unknown.
    /// The fields are the address and the cause.
    #[error("no response from {0}: {1}")]
    NoResponse(String, String),
}

/// An HTTP client for a single server, over TCP or a Unix socket.
pub struct HttpClient {
    address: String,
    /// The scheme and authority of each request URI.
    origin: String,
    /// Sends a request through the connection pool. This is a closure because the pools for TCP and
    /// for Unix sockets have different types.
    pool: Box<dyn Fn(Request<String>) -> ResponseFuture + Send + Sync>,
}

impl std::fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address)
    }
}

impl HttpClient {
    /// Creates a client for the server at `address` (`http://HOST:PORT` or `unix:/PATH`). It
    /// connects on first use.
    pub fn new(address: &str) -> Result<Self, HttpError> {
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(IDLE_TIMEOUT);
        builder.pool_max_idle_per_host(MAX_IDLE_CONNECTIONS);

        let origin = address.strip_suffix('/').unwrap_or(address);
        let (origin, pool): (_, Box<dyn Fn(_) -> _ + Send + Sync>) = match origin.split_once(':') {
            Some(("unix", path)) if path.starts_with('/') => {
                let path = PathBuf::from(path);
                let connect =
                    move |_| Box::pin(UnixStream::connect(path.clone()).map_ok(TokioIo::new));
                let pool = builder.build(tower::service_fn(connect));
                (
                    "http://localhost",
                    Box::new(move |request| pool.request(request)),
                )
            }
            Some(("http", rest)) if rest.strip_prefix("//").is_some_and(is_valid_authority) => {
                let mut connector = HttpConnector::new();
                connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
                connector.set_nodelay(true);
                let pool = builder.build(connector);
                (origin, Box::new(move |request| pool.request(request)))
            }
            _ => return Err(HttpError::InvalidAddress(address.to_owned())),
        };

        Ok(Self {
            address: address.to_owned(),
            origin: origin.to_owned(),
            pool,
        })
    }

    /// Starts building a request, to be passed to [`HttpClient::send`].
    pub fn request(&self, method: Method, path: &str) -> Builder {
        let uri = format!("{}{path}", self.origin);
        Request::builder().method(method).uri(uri)
    }

    /// Sends `GET path` and reads the complete response within `timeout`.
    pub async fn get(&self, path: &str, timeout: Duration) -> Result<Response<Bytes>, HttpError> {
        self.send(self.request(Method::GET, path), &Value::Null, timeout)
            .await
    }

    /// Sends `POST path` and reads the complete response within `timeout`.
    pub async fn post(
        &self,
        path: &str,
        body: &Value,
        timeout: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        self.send(self.request(Method::POST, path), body, timeout)
            .await
    }

    /// Sends a request with a JSON body, or with no body if `body` is null. Reads the complete
    /// response within `timeout`.
    pub async fn send(
        &self,
        head: Builder,
        body: &Value,
        timeout: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let request = match body {
            Value::Null => head.body(String::new()),
            json => head
                .header("content-type", "application/json")
                .body(json.to_string()),
        };

        let connect_error =
            |error: &dyn Error| HttpError::Connect(self.address.clone(), root_cause(error));
        let request = request.map_err(|error| connect_error(&error))?;
        let response = (self.pool)(request).map_err(|error| {
            if error.is_connect() {
                connect_error(&error)
            } else {
                self.no_response_error(&error)
            }
        });

        let exchange = async { self.read_body(response.await?).await };
        let timed_out =
            |_| HttpError::NoResponse(self.address.clone(), format!("timed out after {timeout:?}"));
        tokio::time::timeout(timeout, exchange)
            .await
            .map_err(timed_out)?
    }

    /// Reads the body of a response, up to the size limit.
    pub async fn read_body(
        &self,
        response: Response<Incoming>,
    ) -> Result<Response<Bytes>, HttpError> {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| self.no_response_error(&*error))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    fn no_response_error(&self, error: &dyn Error) -> HttpError {
        HttpError::NoResponse(self.address.clone(), root_cause(error))
    }
}

/// Returns whether `text` has the form `HOST` or `HOST:PORT`.
fn is_valid_authority(text: &str) -> bool {
    text.parse::<Authority>().is_ok_and(|server| {
        let port_is_valid_or_absent = server.port_u16().is_some() || server.host() == text;
        port_is_valid_or_absent && !server.host().is_empty() && !text.contains('@')
    })
}

/// Returns the message of the innermost error, which says what went wrong. The outer errors only
/// name the operation.
pub fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_and_unix_addresses_are_accepted() {
        for valid in [
            "http://127.0.0.1:4600",
            "http://[::1]:4600/",
            "http://bank",
            "unix:/run/pawl.sock",
        ] {
            assert!(HttpClient::new(valid).is_ok(), "{valid}");
        }

        for invalid in [
            "127.0.0.1:4600",
            "https://bank",
            "unix:pawl.sock",
            "http://",
            "http://u:p@bank",
            "http://bank:x",
            "http://bank/path",
        ] {
            assert!(HttpClient::new(invalid).is_err(), "{invalid}");
        }
    }
}
