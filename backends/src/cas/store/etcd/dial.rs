//! Opens a connection to a member, after verifying that it is a supported version of etcd.

use std::{sync::Arc, time::Duration};

use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use pawl_kit::tls::{tls_explanation, tls_reason_in};
use pawl_lock::{BackendError, backend::ErrorCategory};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::errors::{self, connecting};
use crate::cas::server_clock::{ServerClock, ServerTime};

/// The port of an endpoint whose URL does not specify one.
const PORT: u16 = 2379;
/// The interval between HTTP/2 pings on a connection with open streams. etcd closes a connection
/// that pings more often than every 5 s.
const PROBE: Duration = Duration::from_secs(6);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of the response to `GET /version`, in bytes.
const MAX_ANSWER: u64 = 16 * 1024;

/// The parsed client URL of one member.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub(super) url: http::Uri,
    host: String,
    port: u16,
    uses_tls: bool,
}

/// A byte stream to a member, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// An HTTP/2 connection that has completed its handshake.
pub(super) struct Dialled {
    pub(super) sender: SendRequest<tonic::body::Body>,
    /// The task that drives the connection's I/O.
    pub(super) driver: JoinSet<()>,
}

impl Endpoint {
    /// Parses a URL such as `https://etcd-0:2379`.
    pub(super) fn parse(url: &str) -> Option<Self> {
        let url: http::Uri = url.trim_end_matches('/').parse().ok()?;
        let uses_tls = match url.scheme_str()? {
            "http" => false,
            "https" => true,
            _ => return None,
        };
        let host = url.host()?;

        Some(Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port_u16().unwrap_or(PORT),
            uses_tls,
            url,
        })
    }

    /// Parses the URLs of all members. The error is the first invalid URL.
    pub(super) fn parse_all(urls: &[String]) -> Result<Vec<Self>, String> {
        let parse = |url: &String| Self::parse(url).ok_or_else(|| url.clone());
        urls.iter().map(parse).collect()
    }

    /// Returns the member's `host:port`, for error messages.
    pub(super) fn name(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Opens an HTTP/2 connection, which cancels `closed` when it ends.
    ///
    /// The member's version is checked first, so that a server that is not etcd is detected before
    /// any call is sent to it.
    pub(super) async fn dial(
        &self,
        tls: Option<&Arc<rustls::ClientConfig>>,
        server_clock: &ServerClock,
        connect_timeout: Duration,
        closed: &CancellationToken,
    ) -> Result<Dialled, BackendError> {
        let connecting = timeout(connect_timeout, async {
            self.check_version(tls, server_clock).await?;

            let stream = self.open(tls, b"h2").await?;
            let (sender, connection) = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(PROBE)
                .keep_alive_timeout(PROBE_TIMEOUT)
                .handshake(TokioIo::new(stream))
                .await
                .map_err(|error| self.failed(&error))?;

            let mut driver = JoinSet::new();
            let cancel_on_close = closed.clone().drop_guard();
            driver.spawn(async move {
                let _cancel_on_close = cancel_on_close;
                if let Err(error) = connection.await {
                    tracing::debug!(%error, "etcd connection closed with an error");
                }
            });

            Ok(Dialled { sender, driver })
        });

        connecting
            .await
            .unwrap_or_else(|_| Err(errors::silent(&self.name())))
    }

    /// Requests `GET /version` to verify that the member is a supported etcd, and records its time.
    /// The `Date` header of that response is the only place where etcd exposes its clock.
    pub(super) async fn check_version(
        &self,
        tls: Option<&Arc<rustls::ClientConfig>>,
        server_clock: &ServerClock,
    ) -> Result<(), BackendError> {
        let mut stream = self.open(tls, b"http/1.1").await?;
        let request = format!(
            "GET /version HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n",
            self.name()
        );

        let sent_at = server_clock.start_request();
        let sent = stream.write_all(request.as_bytes()).await;
        sent.map_err(|error| self.failed(&error))?;

        let mut response = Vec::new();
        // A server may close the connection without shutting down TLS properly, so a read error
        // matters only if nothing was received.
        let read = stream.take(MAX_ANSWER).read_to_end(&mut response).await;
        if let Err(error) = read
            && response.is_empty()
        {
            // With TLS 1.3, the server rejects a client certificate only after the handshake.
            return Err(match tls_reason_in(&error) {
                // Go's TLS server sends the same alert if the client has no certificate at all.
                Some("client_certificate_refused") if !has_certificate(tls) => {
                    self.untrusted("client_certificate_required")
                }
                Some(reason) => self.untrusted(reason),
                None => self.failed(&error),
            });
        }

        let time = parse_version_response(&response).ok_or_else(|| self.foreign(&response))?;
        server_clock.observe(sent_at, time);
        Ok(())
    }

    /// Builds the error for a response that does not come from a supported etcd.
    ///
    /// A proxy whose upstream is down closes the connection or responds with a 5xx status. Those
    /// two cases are reported as temporary, and any other as a configuration error.
    fn foreign(&self, response: &[u8]) -> BackendError {
        if response.is_empty() {
            return self.closed("expects TLS (then write https://) or is not etcd");
        }

        if response.starts_with(b"HTTP/1.") && response.get(9) == Some(&b'5') {
            let message = format!("etcd at {} cannot serve now", self.name());
            return connecting(ErrorCategory::Unavailable, message);
        }

        let message = format!(
            "{} is not a client URL of etcd 3.4 or newer: GET /version does not answer as etcd does",
            self.url
        );
        connecting(ErrorCategory::Config, message).with_reason("VersionUnsupported")
    }

    /// Builds the error for a connection that the server closed without a reason. `possible_cause`
    /// describes the misconfiguration that could explain it.
    fn closed(&self, possible_cause: &str) -> BackendError {
        let message = format!(
            "etcd at {} closed the connection: it cannot serve now, or it {possible_cause}",
            self.name()
        );
        connecting(ErrorCategory::Unavailable, message)
    }

    /// Opens a TCP connection. For an `https://` endpoint, also negotiates TLS with
    /// `alpn_protocol`.
    async fn open(
        &self,
        tls: Option<&Arc<rustls::ClientConfig>>,
        alpn_protocol: &[u8],
    ) -> Result<Box<dyn Stream>, BackendError> {
        let tcp = TcpStream::connect((self.host.as_str(), self.port))
            .await
            .map_err(|error| self.failed(&error))?;
        tcp.set_nodelay(true).map_err(|error| self.failed(&error))?;

        let Some(tls) = tls.filter(|_| self.uses_tls) else {
            return Ok(Box::new(tcp));
        };

        let mut tls = rustls::ClientConfig::clone(tls);
        tls.alpn_protocols = vec![alpn_protocol.to_vec()];
        let name =
            ServerName::try_from(self.host.clone()).map_err(|_| self.untrusted("name_mismatch"))?;

        let stream = TlsConnector::from(Arc::new(tls)).connect(name, tcp).await;
        let stream = stream.map_err(|error| match tls_reason_in(&error) {
            Some(reason) => self.untrusted(reason),
            None => self.closed(&format!("{} (not_tls)", tls_explanation("not_tls"))),
        });
        Ok(Box::new(stream?))
    }

    /// Builds the error for a TLS failure. `reason` comes from [`tls_reason_in`].
    fn untrusted(&self, reason: &str) -> BackendError {
        let name = self.name();
        let explanation = tls_explanation(reason);
        connecting(
            ErrorCategory::Tls,
            format!("etcd at {name} {explanation} ({reason})"),
        )
    }

    fn failed(&self, error: &dyn std::error::Error) -> BackendError {
        let message = format!("etcd at {} cannot be reached: {error}", self.name());
        connecting(ErrorCategory::Connection, message)
    }
}

fn has_certificate(tls: Option<&Arc<rustls::ClientConfig>>) -> bool {
    tls.is_some_and(|tls| tls.client_auth_cert_resolver.has_certs())
}

/// Returns the `Date` of a response to `GET /version`, or `None` if the response does not come from
/// a supported etcd.
fn parse_version_response(bytes: &[u8]) -> Option<ServerTime> {
    #[derive(serde::Deserialize)]
    struct Versions {
        etcdserver: String,
    }

    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(length) = response.parse(bytes).ok()? else {
        return None;
    };

    let versions: Versions = serde_json::from_slice(bytes.get(length..)?).ok()?;
    let mut parts = versions.etcdserver.split('.').map(str::parse::<u32>);
    if let (Some(Ok(major)), Some(Ok(minor))) = (parts.next(), parts.next())
        && (major, minor) < (3, 4)
    {
        return None;
    }

    let date = response
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("date"))?;
    ServerTime::from_http_date(date.value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_of_etcd_has_a_version_and_a_date() {
        let response = b"HTTP/1.1 200 OK\r\nDate: Fri, 18 Dec 2026 12:00:01 GMT\r\n\r\n\
            {\"etcdserver\":\"3.4.23\",\"etcdcluster\":\"3.4.0\"}";
        let date = ServerTime::from_http_date(b"Fri, 18 Dec 2026 12:00:01 GMT").unwrap();
        assert_eq!(parse_version_response(response), Some(date));

        for invalid in [
            "HTTP/1.1 200 OK\r\nDate: Fri, 18 Dec 2026 12:00:01 GMT\r\n\r\nhello",
            "HTTP/1.1 200 OK\r\n\r\n{\"etcdserver\":\"3.4.23\"}",
            "HTTP/1.1 200 OK\r\nDate: Fri, 18 Dec 2026 12:00:01 GMT\r\n\r\n{\"etcdserver\":\"2.3.8\"}",
            "HTTP/1.1 200 OK\r\nDate: Fri, 18 Dec 2026 12:00:01 GMT\r\n\r\n{\"etcdserver\":\"3.3.27\"}",
            "+PONG\r\n",
            "",
        ] {
            assert_eq!(
                parse_version_response(invalid.as_bytes()),
                None,
                "{invalid}"
            );
        }
    }

    /// The category matters to callers: they wait out a temporary error, but fail at once on a
    /// configuration error.
    #[tokio::test]
    async fn a_proxy_whose_server_is_down_is_no_fault_of_the_configuration() {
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
            let endpoint = Endpoint::parse(&format!("{scheme}://{address}")).unwrap();
            let server_clock = ServerClock::new(pawl_kit::clock::Clock::system());
            let result = endpoint.check_version(Some(&tls), &server_clock).await;
            let error = result.unwrap_err();
            assert_eq!(error.category(), expected, "{error}");
        }
    }

    #[test]
    fn endpoints_are_urls() {
        let name = |url| Endpoint::parse(url).map(|endpoint| endpoint.name());
        assert_eq!(name("http://etcd").as_deref(), Some("etcd:2379"));
        assert_eq!(name("https://[::1]:1/").as_deref(), Some("[::1]:1"));
        assert_eq!(name("redis://etcd"), None);
        assert_eq!(name("etcd:2379"), None);
    }
}
