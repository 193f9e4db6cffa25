//! How a connection to a server is made, until there is a session.

use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use pawl_crds::conditions::reasons;
use pawl_kit::tls::{tls_explanation, tls_reason_in};
use pawl_lock::{BackendError, backend::ErrorCategory};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::wire;

/// A stream of bytes to a server, encrypted or not.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Opens a stream to a server, and sends the first requests.
pub(super) async fn open(
    server: &str,
    tls: Option<Arc<rustls::ClientConfig>>,
    requests: &[u8],
) -> Result<Box<dyn Stream>, BackendError> {
    let tcp = TcpStream::connect(server).await.map_err(|error| {
        let what = format!("cannot be reached: {error}");
        failed(server, ErrorCategory::Connection, &what)
    })?;
    let _ = tcp.set_nodelay(true);
    let mut stream: Box<dyn Stream> = match tls {
        None => Box::new(tcp),
        Some(tls) => {
            let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
            let host = host.trim_matches(['[', ']']).to_owned();
            let name = ServerName::try_from(host).map_err(|_| {
                failed(
                    server,
                    ErrorCategory::Tls,
                    "has no name that a certificate can have",
                )
            })?;
            let connecting = TlsConnector::from(tls).connect(name, tcp).await;
            Box::new(connecting.map_err(|error| untrusted(server, &error))?)
        }
    };
    // An error here appears as a closed connection when the answer is read.
    let _ = stream.write_all(requests).await;
    let _ = stream.flush().await;
    Ok(stream)
}

/// Reads the answer to the request for a session: its timeout in milliseconds. Bytes that follow it stay in `input`.
pub(super) async fn receive_session(
    server: &str,
    has_tls: bool,
    stream: &mut dyn Stream,
    input: &mut BytesMut,
) -> Result<u64, BackendError> {
    let foreign = || {
        failed(
            server,
            ErrorCategory::Config,
            "does not speak ZooKeeper's protocol",
        )
        .with_reason(reasons::VERSION_UNSUPPORTED)
    };
    let body = loop {
        match take_packet(input) {
            Ok(Some(body)) => break body,
            Ok(None) => {}
            Err(wire::Garbled) => return Err(foreign()),
        }
        match stream.read_buf(input).await {
            Ok(1..) => {}
            // With TLS 1.3 the server refuses a client's certificate only after the handshake.
            Err(error) if tls_reason_in(&error).is_some() => return Err(untrusted(server, &error)),
            _ if input.is_empty() => return Err(closed(server, has_tls)),
            _ => return Err(foreign()),
        }
    };
    wire::read_session(&body).map_err(|_| foreign())
}

/// The server does not say why it gives no session.
fn closed(server: &str, has_tls: bool) -> BackendError {
    let about_tls = if has_tls {
        "does not accept the client certificate (tls.clientCertSecretRef)"
    } else {
        "expects TLS at this port"
    };
    let what = format!(
        "closed the connection before there was a session: its ensemble has no quorum, it takes no more clients \
         (maxClientCnxns), or it {about_tls}"
    );
    failed(server, ErrorCategory::Unavailable, &what)
}

fn untrusted(server: &str, error: &std::io::Error) -> BackendError {
    if let Some(reason) = tls_reason_in(error) {
        let what = format!("{} ({reason})", tls_explanation(reason));
        return failed(server, ErrorCategory::Tls, &what);
    }
    // A server without TLS closes the connection when it receives a handshake, and so does a proxy whose server is down.
    let what = format!(
        "closed the connection: it cannot serve now, or it {} (not_tls)",
        tls_explanation("not_tls")
    );
    failed(server, ErrorCategory::Unavailable, &what)
}

pub(super) fn failed(server: &str, category: ErrorCategory, what: &str) -> BackendError {
    let message = format!("the ZooKeeper server {server} {what}");
    BackendError::not_applied(category, message)
}

/// Takes the first packet off, if it is complete.
pub(super) fn take_packet(input: &mut BytesMut) -> Result<Option<BytesMut>, wire::Garbled> {
    let Some(length) = input.first_chunk::<4>() else {
        return Ok(None);
    };
    let length = usize::try_from(i32::from_be_bytes(*length)).map_err(|_| wire::Garbled)?;
    if length > wire::MAX_PACKET {
        return Err(wire::Garbled);
    }
    if input.len() < 4 + length {
        return Ok(None);
    }
    input.advance(4);
    Ok(Some(input.split_to(length)))
}
