//! An HTTP/1.1 client for one server: hyper-util's pooled client, with limits for time and size.
//!
//! Cancelling a call, or dropping the body of its answer, closes the connection. A Pawl sidecar treats that as a caller
//! that has disconnected.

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

/// Maximum size of an answer, in bytes.
const ANSWER_LIMIT: usize = 4 << 20;
/// Maximum number of idle connections.
const IDLE_LIMIT: usize = 64;
/// A connection that was idle for longer is not reused, because the server may close it just as a request arrives, and
/// the outcome would be unknown. The bank closes idle connections after 10 s, a sidecar after 75 s.
const IDLE_AGE: Duration = Duration::from_secs(5);
/// Timeout of a connection attempt.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// The reason why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The client does not support the address.
    #[error("`{0}` is not an address; write http://HOST:PORT or unix:/PATH")]
    Address(String),
    /// The connection to the address failed for this cause, so nothing was sent.
    #[error("cannot connect to {0}: {1}")]
    Connect(String, String),
    /// The request may have been sent, but no complete answer arrived, so its outcome is unknown.
    #[error("no answer from {0}: {1}")]
    Silent(String, String),
}

/// A client of one server.
pub struct Client {
    address: String,
    /// The start of each request's URI.
    origin: String,
    /// Sends a request through the pool. It is a closure, because pools for TCP and Unix sockets differ in their type.
    pool: Box<dyn Fn(Request<String>) -> ResponseFuture + Send + Sync>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address)
    }
}

impl Client {
    /// A client for the server at `address`: `http://HOST:PORT` or `unix:/PATH`. It connects on first use.
    pub fn new(address: &str) -> Result<Self, HttpError> {
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(IDLE_AGE);
        builder.pool_max_idle_per_host(IDLE_LIMIT);
        let origin = address.strip_suffix('/').unwrap_or(address);
        let (origin, pool): (_, Box<dyn Fn(_) -> _ + Send + Sync>) = match origin.split_once(':') {
            Some(("unix", path)) if path.starts_with('/') => {
                let path = PathBuf::from(path);
                let connect =
                    move |_| Box::pin(UnixStream::connect(path.clone()).map_ok(TokioIo::new));
                let pool = builder.build(tower::service_fn(connect));
                ("http://localhost", Box::new(move |r| pool.request(r)))
            }
            Some(("http", rest)) if rest.strip_prefix("//").is_some_and(is_server) => {
                let mut connector = HttpConnector::new();
                connector.set_connect_timeout(Some(CONNECT_LIMIT));
                connector.set_nodelay(true);
                let pool = builder.build(connector);
                (origin, Box::new(move |r| pool.request(r)))
            }
            _ => return Err(HttpError::Address(address.to_owned())),
        };
        Ok(Self {
            address: address.to_owned(),
            origin: origin.to_owned(),
            pool,
        })
    }

    /// The head of a request, for [`Client::send`] or [`Client::open`].
    pub fn request(&self, method: Method, path: &str) -> Builder {
        let uri = format!("{}{path}", self.origin);
        Request::builder().method(method).uri(uri)
    }

    /// Sends `GET path` and reads the complete answer.
    pub async fn get(&self, path: &str, limit: Duration) -> Result<Response<Bytes>, HttpError> {
        self.send(self.request(Method::GET, path), &Value::Null, limit)
            .await
    }

    /// Sends `POST path` and reads the complete answer.
    pub async fn post(
        &self,
        path: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        self.send(self.request(Method::POST, path), body, limit)
            .await
    }

    /// Sends a request with a JSON body (none if null), and reads the complete answer within `limit`.
    pub async fn send(
        &self,
        head: Builder,
        body: &Value,
        limit: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let exchange = async { self.read(self.open(head, body, limit).await?).await };
        self.within(limit, exchange).await
    }

    /// Like [`Client::send`], but returns after the head of the answer, so that the body can be a stream.
    pub async fn open(
        &self,
        head: Builder,
        body: &Value,
        limit: Duration,
    ) -> Result<Response<Incoming>, HttpError> {
        let request = match body {
            Value::Null => head.body(String::new()),
            json => head
                .header("content-type", "application/json")
                .body(json.to_string()),
        };
        let unsent =
            |error: &dyn Error| HttpError::Connect(self.address.clone(), root_cause(error));
        let answer = (self.pool)(request.map_err(|error| unsent(&error))?).map_err(|error| {
            if error.is_connect() {
                unsent(&error)
            } else {
                self.silent(&error)
            }
        });
        self.within(limit, answer).await
    }

    /// Reads the rest of an answer of [`Client::open`].
    pub async fn read(&self, answer: Response<Incoming>) -> Result<Response<Bytes>, HttpError> {
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, ANSWER_LIMIT).collect().await;
        let body = body.map_err(|error| self.silent(&*error))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, HttpError>>,
    ) -> Result<T, HttpError> {
        let late = |_| HttpError::Silent(self.address.clone(), format!("nothing within {limit:?}"));
        tokio::time::timeout(limit, call).await.map_err(late)?
    }

    fn silent(&self, error: &dyn Error) -> HttpError {
        HttpError::Silent(self.address.clone(), root_cause(error))
    }
}

/// Whether a text is `HOST` or `HOST:PORT`.
fn is_server(text: &str) -> bool {
    text.parse::<Authority>().is_ok_and(|server| {
        let has_port = server.port_u16().is_some() || server.host() == text;
        has_port && !server.host().is_empty() && !text.contains('@')
    })
}

/// The innermost cause, which describes the fault; the outer ones only describe the operation.
pub fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_or_refused() {
        for good in [
            "http://127.0.0.1:4600",
            "http://[::1]:4600/",
            "http://bank",
            "unix:/run/pawl.sock",
        ] {
            assert!(Client::new(good).is_ok(), "{good}");
        }
        for bad in [
            "127.0.0.1:4600",
            "https://bank",
            "unix:pawl.sock",
            "http://",
            "http://u:p@bank",
            "http://bank:x",
            "http://bank/path",
        ] {
            assert!(Client::new(bad).is_err(), "{bad}");
        }
    }
}
