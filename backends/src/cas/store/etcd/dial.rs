//! Opens a connection to a member, after verifying that it is a supported version of etcd.

use std::{future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt as _;
use http::{Request, Response, header};
use http_body_util::Empty;
use hyper::client::conn::{
    http1,
    http2::{self, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use pawl_kit::{
    body::{ReadBodyError, read_body},
    tls::{find_tls_reason, tls_explanation},
};
use pawl_lock::{
    BackendError,
    backend::{
        ErrorCategory,
        status_reasons::{UNEXPECTED_RESPONSE, VERSION_UNSUPPORTED},
    },
};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::errors::{self, connect_error};
use crate::{
    cas::server_clock::{ServerClock, ServerTime},
    connection::{dns, manager::dial_step_timeout, tcp},
};

/// The port of an endpoint whose URL does not specify one.
const DEFAULT_PORT: u16 = 2379;
/// The interval between HTTP/2 pings on a connection with open streams. etcd closes a connection
/// that pings more often than every 5 s.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(6);
const MIN_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of the body of the response to `GET /version`, in bytes.
const MAX_VERSION_RESPONSE_BYTES: usize = 16 * 1024;

/// The parsed client URL of one member.
#[derive(Clone, Debug)]
pub(super) struct EtcdEndpoint {
    pub(super) url: http::Uri,
    host: String,
    port: u16,
    uses_tls: bool,
    /// How long it may take to open a connection.
    dial_timeout: Duration,
}

/// A byte stream to a member, with or without TLS.
trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// An HTTP/2 connection that has completed its handshake.
pub(super) struct Http2Connection {
    pub(super) sender: SendRequest<tonic::body::Body>,
    /// The task that drives the connection's I/O.
    pub(super) driver: JoinSet<()>,
}

impl EtcdEndpoint {
    /// Parses a URL such as `https://etcd-0:2379`, which belongs to one of `member_count` members.
    fn parse(url: &str, member_count: usize) -> Option<Self> {
        let url: http::Uri = url.trim_end_matches('/').parse().ok()?;
        let uses_tls = match url.scheme_str()? {
            "http" => false,
            "https" => true,
            _ => return None,
        };
        let host = url.host()?;

        Some(Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port_u16().unwrap_or(DEFAULT_PORT),
            uses_tls,
            dial_timeout: dial_step_timeout(member_count),
            url,
        })
    }

    /// Parses the URLs of all members. The error is the first invalid URL.
    pub(super) fn parse_all(urls: &[String]) -> Result<Vec<Self>, String> {
        let parse = |url: &String| Self::parse(url, urls.len()).ok_or_else(|| url.clone());
        urls.iter().map(parse).collect()
    }

    /// Returns the member's `host:port`, for error messages.
    pub(super) fn address(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Opens an HTTP/2 connection, which cancels `closed` when it ends.
    ///
    /// The member's version is checked first, so that a server that is not etcd is detected before
    /// any call is sent to it. `step_timeout` applies to both steps together. The connection closes
    /// if a ping gets no response within `ping_timeout`.
    pub(super) async fn dial(
        &self,
        tls: Option<&Arc<rustls::ClientConfig>>,
        server_clock: &ServerClock,
        step_timeout: Duration,
        ping_timeout: Duration,
        closed: &CancellationToken,
    ) -> Result<Http2Connection, BackendError> {
        let connecting = timeout(step_timeout, async {
            self.check_version(tls, server_clock).await?;

            let stream = self.open_stream(tls, b"h2").await?;
            let (sender, connection) = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(KEEP_ALIVE_INTERVAL)
                .keep_alive_timeout(ping_timeout.max(MIN_KEEP_ALIVE_TIMEOUT))
                .handshake(TokioIo::new(stream))
                .await
                .map_err(|error| self.unreachable_error(&error))?;

            let mut driver = JoinSet::new();
            let cancel_on_close = closed.clone().drop_guard();
            driver.spawn(async move {
                let _cancel_on_close = cancel_on_close;
                if let Err(error) = connection.await {
                    tracing::debug!(%error, "etcd connection closed with an error");
                }
            });

            Ok(Http2Connection { sender, driver })
        });

        connecting
            .await
            .unwrap_or_else(|_| Err(errors::connect_timeout(&self.address())))
    }

    /// Requests `GET /version` to verify that the member is a supported etcd, and records its time.
    /// The `Date` header of that response is the only place where etcd exposes its clock.
    pub(super) async fn check_version(
        &self,
        tls: Option<&Arc<rustls::ClientConfig>>,
        server_clock: &ServerClock,
    ) -> Result<(), BackendError> {
        let stream = TokioIo::new(self.open_stream(tls, b"http/1.1").await?);
        let request = Request::get("/version")
            .header(header::HOST, self.address())
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())
            .map_err(|error| self.unreachable_error(&error))?;
        let handshake = http1::handshake(stream).await;
        let (mut sender, connection) = handshake.map_err(|error| self.http_error(&error, tls))?;

        let sent_at = server_clock.start_request();
        let exchange = async move {
            let response = sender.send_request(request).await;
            let (head, body) = response
                .map_err(|error| self.http_error(&error, tls))?
                .into_parts();
            if head.status.is_server_error() {
                // A proxy responds like this while its upstream is down.
                let message = format!("etcd at {} is temporarily unavailable", self.address());
                return Err(connect_error(ErrorCategory::Unavailable, message));
            }

            match read_body(body, MAX_VERSION_RESPONSE_BYTES).await {
                Ok(body) => Ok(Response::from_parts(head, body)),
                Err(ReadBodyError::TooLarge(_)) => Err(self.not_etcd_error(UNEXPECTED_RESPONSE)),
                Err(error) => Err(self.unreachable_error(&error)),
            }
        };
        // The connection passes its errors on to the exchange.
        let driver = connection.then(|_| pending::<!>());
        let response = tokio::select! {
            response = exchange => response?,
            never = driver => never,
        };

        let time =
            parse_version_response(&response).map_err(|reason| self.not_etcd_error(reason))?;
        server_clock.observe(sent_at, time);
        Ok(())
    }

    /// Builds the error for a request that got no HTTP response.
    fn http_error(
        &self,
        error: &hyper::Error,
        tls: Option<&Arc<rustls::ClientConfig>>,
    ) -> BackendError {
        // With TLS 1.3, the server rejects a client certificate only after the handshake.
        match find_tls_reason(error) {
            // Go's TLS server sends the same alert if the client has no certificate at all.
            Some("client_certificate_refused") if !has_client_certificate(tls) => {
                self.tls_error("client_certificate_required")
            }
            Some(reason) => self.tls_error(reason),
            None if error.is_parse() => self.not_etcd_error(UNEXPECTED_RESPONSE),
            // A proxy whose upstream is down closes the connection too.
            None => self.closed_error("expects TLS (use https://), or is not etcd"),
        }
    }

    /// Builds the error for a response that does not come from a supported etcd.
    fn not_etcd_error(&self, reason: &'static str) -> BackendError {
        let message = format!(
            "unexpected response to GET /version from {}: expected the client URL of etcd 3.4 or newer",
            self.url
        );
        connect_error(ErrorCategory::Config, message).with_reason(reason)
    }

    /// Builds the error for a connection that the server closed without a reason. `possible_cause`
    /// describes the misconfiguration that could explain it.
    fn closed_error(&self, possible_cause: &str) -> BackendError {
        let message = format!(
            "etcd at {} closed the connection: it is temporarily unavailable, or it \
             {possible_cause}",
            self.address()
        );
        connect_error(ErrorCategory::Unavailable, message)
    }

    /// Opens a TCP connection. For an `https://` endpoint, also negotiates TLS with
    /// `alpn_protocol`.
    async fn open_stream(
        &self,
        tls: Option<&Arc<rustls::ClientConfig>>,
        alpn_protocol: &[u8],
    ) -> Result<Box<dyn ByteStream>, BackendError> {
        let resolved = dns::resolve(&self.host, self.port, self.dial_timeout).await;
        let resolved = resolved.map_err(|error| BackendError::from(&error))?;
        let tcp = tcp::connect(&resolved)
            .await
            .map_err(|error| self.unreachable_error(&error))?;
        tcp.set_nodelay(true)
            .map_err(|error| self.unreachable_error(&error))?;

        let Some(tls) = tls.filter(|_| self.uses_tls) else {
            return Ok(Box::new(tcp));
        };

        let mut tls = rustls::ClientConfig::clone(tls);
        tls.alpn_protocols = vec![alpn_protocol.to_vec()];
        let name =
            ServerName::try_from(self.host.clone()).map_err(|_| self.tls_error("name_mismatch"))?;

        let stream = TlsConnector::from(Arc::new(tls)).connect(name, tcp).await;
        let stream = stream.map_err(|error| match find_tls_reason(&error) {
            Some(reason) => self.tls_error(reason),
            None => self.closed_error(&format!("{} (not_tls)", tls_explanation("not_tls"))),
        });
        Ok(Box::new(stream?))
    }

    /// Builds the error for a TLS failure. `reason` comes from [`find_tls_reason`].
    fn tls_error(&self, reason: &str) -> BackendError {
        let address = self.address();
        let explanation = tls_explanation(reason);
        connect_error(
            ErrorCategory::Tls,
            format!("etcd at {address} {explanation} ({reason})"),
        )
    }

    fn unreachable_error(&self, error: &dyn std::error::Error) -> BackendError {
        let message = format!("etcd at {} cannot be reached: {error}", self.address());
        connect_error(ErrorCategory::Connection, message)
    }
}

fn has_client_certificate(tls: Option<&Arc<rustls::ClientConfig>>) -> bool {
    tls.is_some_and(|tls| tls.client_auth_cert_resolver.has_certs())
}

/// Returns the `Date` of a response to `GET /version`, or the status reason if the response does
/// not come from a supported etcd.
fn parse_version_response(response: &Response<Bytes>) -> Result<ServerTime, &'static str> {
    #[derive(serde::Deserialize)]
    struct VersionResponse {
        etcdserver: String,
    }

    let versions: VersionResponse =
        serde_json::from_slice(response.body()).map_err(|_| UNEXPECTED_RESPONSE)?;
    let mut parts = versions.etcdserver.split('.').map(str::parse::<u32>);
    if let (Some(Ok(major)), Some(Ok(minor))) = (parts.next(), parts.next())
        && (major, minor) < (3, 4)
    {
        return Err(VERSION_UNSUPPORTED);
    }

    let date = response.headers().get(header::DATE);
    date.and_then(|date| ServerTime::from_http_date(date.as_bytes()))
        .ok_or(UNEXPECTED_RESPONSE)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn version_response_needs_a_supported_version_and_a_date() {
        const DATE: &str = "Fri, 18 Dec 2026 12:00:01 GMT";
        let parse = |date, body| {
            let response = Response::builder().header(header::DATE, date);
            parse_version_response(&response.body(Bytes::from(body)).unwrap())
        };

        let supported = r#"{"etcdserver":"3.4.23","etcdcluster":"3.4.0"}"#;
        let date = ServerTime::from_http_date(DATE.as_bytes()).unwrap();
        assert_eq!(parse(DATE, supported), Ok(date));
        assert_eq!(
            parse_version_response(&Response::new(supported.into())),
            Err(UNEXPECTED_RESPONSE)
        );

        for (body, reason) in [
            ("hello", UNEXPECTED_RESPONSE),
            (r#"{"etcdserver":"2.3.8"}"#, VERSION_UNSUPPORTED),
            (r#"{"etcdserver":"3.3.27"}"#, VERSION_UNSUPPORTED),
            ("", UNEXPECTED_RESPONSE),
        ] {
            assert_eq!(parse(DATE, body), Err(reason), "{body}");
        }
    }

    #[tokio::test]
    async fn a_chunked_version_is_read_without_waiting_for_the_connection_to_close() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let proxy = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await;
            let response = "HTTP/1.1 200 OK\r\nDate: Fri, 18 Dec 2026 12:00:01 GMT\r\n\
                Transfer-Encoding: chunked\r\n\r\n\
                e\r\n{\"etcdserver\":\r\n8\r\n\"3.6.4\"}\r\n0\r\n\r\n";
            stream.write_all(response.as_bytes()).await.unwrap();
            stream
        };

        let endpoint = EtcdEndpoint::parse(&url, 1).unwrap();
        let server_clock = ServerClock::new(pawl_kit::clock::Clock::system());
        let check = endpoint.check_version(None, &server_clock);
        let (result, _open) = tokio::join!(timeout(Duration::from_secs(20), check), proxy);
        result.unwrap().unwrap();
    }

    /// The category matters to callers: they wait out a temporary error, but fail at once on a
    /// configuration error.
    #[tokio::test]
    async fn proxy_without_upstream_is_not_a_config_error() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut proxy = JoinSet::new();
        proxy.spawn(async move {
            for response in [
                "",
                "HTTP/1.1 503 Service Unavailable\r\n\r\n",
                "",
                "+PONG\r\n",
            ] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });

        let tls = rustls::ClientConfig::builder_with_provider(pawl_kit::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let tls = Arc::new(tls);

        for (scheme, expected) in [
            ("http", ErrorCategory::Unavailable),
            ("http", ErrorCategory::Unavailable),
            ("https", ErrorCategory::Unavailable),
            ("http", ErrorCategory::Config),
        ] {
            let endpoint = EtcdEndpoint::parse(&format!("{scheme}://{address}"), 1).unwrap();
            let server_clock = ServerClock::new(pawl_kit::clock::Clock::system());
            let result = endpoint.check_version(Some(&tls), &server_clock).await;
            let error = result.unwrap_err();
            assert_eq!(error.category(), expected, "{error}");
        }
    }

    #[test]
    fn endpoints_must_be_http_or_https_urls() {
        let address = |url| EtcdEndpoint::parse(url, 1).map(|endpoint| endpoint.address());
        assert_eq!(address("http://etcd").as_deref(), Some("etcd:2379"));
        assert_eq!(address("https://[::1]:1/").as_deref(), Some("[::1]:1"));
        assert_eq!(address("redis://etcd"), None);
        assert_eq!(address("etcd:2379"), None);
    }
}
