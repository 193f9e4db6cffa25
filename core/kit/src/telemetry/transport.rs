//! The span exporter's HTTP client, with limits on response size and time.
//!
//! The SDK calls it on the SDK's own thread, which has no runtime. Each export creates a runtime
//! and drops it afterwards, so the daemon's event loop is not involved, and no connection or task
//! is left behind.

use std::error::Error;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use opentelemetry_http::{HttpClient, HttpError};
use parking_lot::Mutex;
use rustls::ClientConfig;

/// The maximum size of a collector's response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// The exporter's HTTP client. Its paths come from `OTEL_EXPORTER_OTLP_CERTIFICATE` and the related
/// variables.
#[derive(Debug, Default)]
pub(super) struct OtlpTransport {
    pub(super) timeout: Duration,
    pub(super) authorities: Option<PathBuf>,
    /// The paths of the client's certificate and private key.
    pub(super) client_cert_and_key: Option<(PathBuf, PathBuf)>,
    /// Built on the first `https` request, because loading the system's certificate authorities
    /// takes time and memory.
    pub(super) tls: OnceLock<Arc<ClientConfig>>,
    /// The cause of the last failure, so that a collector that stays unreachable is logged only
    /// once.
    pub(super) last_failure: Mutex<Option<String>>,
}

impl OtlpTransport {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = Client::builder(TokioExecutor::new());
        let request = request.map(Full::new);
        let mut tcp = HttpConnector::new();

        let response = if request.uri().scheme_str() == Some("https") {
            tcp.enforce_http(false);
            let tls = HttpsConnector::from((tcp, self.tls()?));
            client.build(tls).request(request).await?
        } else {
            client.build(tcp).request(request).await?
        };

        let (parts, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
        Ok(Response::from_parts(parts, body.to_bytes()))
    }

    async fn send_with_timeout(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, HttpError> {
        let result = tokio::time::timeout(self.timeout, self.send(request)).await;
        result.map_err(|_| format!("no response within {:?}", self.timeout))?
    }

    fn tls(&self) -> Result<Arc<ClientConfig>, HttpError> {
        if let Some(config) = self.tls.get() {
            return Ok(Arc::clone(config));
        }

        let config = crate::tls::config_from_files(
            self.authorities.as_deref(),
            self.client_cert_and_key.as_ref(),
        )?;
        Ok(Arc::clone(self.tls.get_or_init(|| config)))
    }
}

#[async_trait]
impl HttpClient for OtlpTransport {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let result = runtime.block_on(self.send_with_timeout(request));

        // Log only when the outcome differs from that of the previous export.
        let failure = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!(
                "the collector responded with {}",
                response.status()
            )),
            Err(error) => Some(root_cause(error.as_ref())),
        };
        if std::mem::replace(&mut *self.last_failure.lock(), failure.clone()) != failure {
            match failure {
                Some(cause) => tracing::warn!(%cause, "failed to export spans"),
                None => tracing::info!("resumed exporting spans"),
            }
        }

        result
    }
}

/// Returns the message of the innermost cause. The client's own error only names the step that
/// failed.
fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    fn transport_trusting(authorities: &std::path::Path) -> OtlpTransport {
        OtlpTransport {
            timeout: TEST_TIMEOUT,
            authorities: Some(authorities.to_owned()),
            ..OtlpTransport::default()
        }
    }

    fn request(uri: &str) -> Request<Bytes> {
        Request::post(uri)
            .body(Bytes::from_static(b"spans"))
            .unwrap()
    }

    /// Starts a TLS server that responds to one request. Returns its port, a file with its
    /// certificate, and the task that yields the request it received.
    async fn start_tls_server() -> (u16, tempfile::NamedTempFile, JoinSet<String>) {
        let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        let authorities = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(authorities.path(), generated.cert.pem()).unwrap();

        let key = PrivateKeyDer::from_pem_slice(generated.signing_key.serialize_pem().as_bytes())
            .unwrap();
        let chain = vec![CertificateDer::from_pem_slice(generated.cert.pem().as_bytes()).unwrap()];
        let config = rustls::ServerConfig::builder_with_provider(crate::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
            let Ok(mut stream) = acceptor.accept(stream).await else {
                return String::new();
            };

            let mut received = Vec::new();
            while !received.ends_with(b"spans") {
                let mut byte = [0];
                stream.read_exact(&mut byte).await.unwrap();
                received.push(byte[0]);
            }

            stream
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                .await
                .unwrap();
            stream.shutdown().await.unwrap();
            String::from_utf8(received).unwrap()
        });

        (port, authorities, serving)
    }

    #[tokio::test]
    async fn https_is_verified_against_the_given_authorities() {
        let (port, authorities, mut serving) = start_tls_server().await;
        let transport = transport_trusting(authorities.path());
        let uri = format!("https://user:word@localhost:{port}/v1/traces");

        let response = transport.send(request(&uri)).await.unwrap();
        assert_eq!(response.body(), "ok");

        let received = serving.join_next().await.unwrap().unwrap();
        assert!(
            received.starts_with("POST /v1/traces HTTP/1.1\r\n"),
            "{received}"
        );
        assert!(
            received.contains(&format!("host: localhost:{port}\r\n")) && !received.contains("word"),
            "{received}"
        );
    }

    #[tokio::test]
    async fn https_to_an_untrusted_server_is_refused() {
        let (port, _server_authority, _serving) = start_tls_server().await;
        let (_, unrelated_authority, _) = start_tls_server().await;
        let transport = transport_trusting(unrelated_authority.path());
        let error = transport
            .send(request(&format!("https://localhost:{port}/")))
            .await
            .unwrap_err();
        assert_eq!(
            crate::tls::find_tls_reason(error.as_ref()),
            Some("unknown_ca"),
            "{error}"
        );

        let transport = transport_trusting("/nowhere/ca.pem".as_ref());
        let sent = transport.send(request(&format!("https://localhost:{port}/")));
        assert_eq!(
            sent.await.unwrap_err().to_string(),
            "/nowhere/ca.pem is missing or empty"
        );
    }

    #[tokio::test]
    async fn a_missing_or_endless_response_is_cut_off() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("http://{}/", listener.local_addr().unwrap());
        let mut transport = OtlpTransport {
            timeout: Duration::from_millis(50),
            ..OtlpTransport::default()
        };
        let error = transport
            .send_with_timeout(request(&uri))
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "no response within 50ms");
        drop(listener.accept().await.unwrap());

        transport.timeout = TEST_TIMEOUT;
        let flood = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            // The client rejects a response that arrives before it has sent its request.
            stream.read_u8().await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            while stream.write_all(&[b'x'; 4096]).await.is_ok() {}
        };

        let request = request(&uri);
        let (result, ()) = tokio::time::timeout(TEST_TIMEOUT, async {
            tokio::join!(transport.send(request), flood)
        })
        .await
        .unwrap();
        let error = result.unwrap_err().to_string();
        assert!(error.contains("length limit"), "{error}");
    }
}
