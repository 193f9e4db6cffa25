//! Connects to a server and performs the handshake that opens a session.

use std::{sync::Arc, time::Duration};

use bytes::{Buf as _, BytesMut};
use pawl_kit::tls::{find_tls_reason, tls_explanation};
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, status_reasons},
};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::wire;
use crate::connection::{dns, tcp};

/// A byte stream to a server, with or without TLS.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Opens a stream to `server`, and sends the encoded `handshake` requests.
pub(super) async fn open_stream(
    server: &str,
    tls: Option<Arc<rustls::ClientConfig>>,
    handshake: &[u8],
    dial_timeout: Duration,
) -> Result<Box<dyn ByteStream>, BackendError> {
    let (host, port) = split_address(server).ok_or_else(|| {
        connect_error(
            server,
            ErrorCategory::Config,
            "is not a valid host:port address",
        )
    })?;
    let resolved = dns::resolve(host, port, dial_timeout).await;
    let resolved = resolved.map_err(|error| BackendError::from(&error))?;

    let tcp = tcp::connect(&resolved).await.map_err(|error| {
        let problem = format!("cannot be reached: {error}");
        connect_error(server, ErrorCategory::Connection, &problem)
    })?;
    let _ = tcp.set_nodelay(true);

    let mut stream: Box<dyn ByteStream> = match tls {
        None => Box::new(tcp),
        Some(tls) => {
            let name = ServerName::try_from(host.to_owned()).map_err(|_| {
                connect_error(
                    server,
                    ErrorCategory::Tls,
                    "does not have a valid TLS server name",
                )
            })?;
            let result = TlsConnector::from(tls).connect(name, tcp).await;
            Box::new(result.map_err(|error| tls_error(server, &error))?)
        }
    };

    // A write error shows up as a closed connection when the reply is read.
    let _ = stream.write_all(handshake).await;
    let _ = stream.flush().await;
    Ok(stream)
}

/// Splits `host:port`, and removes the brackets around an IPv6 address.
fn split_address(server: &str) -> Option<(&str, u16)> {
    let (host, port) = server.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Reads the reply to the connect request, and returns the session timeout in milliseconds. Any
/// bytes after the reply remain in `input`.
pub(super) async fn read_session_timeout(
    server: &str,
    has_tls: bool,
    stream: &mut dyn ByteStream,
    input: &mut BytesMut,
) -> Result<u64, BackendError> {
    let not_zookeeper = || {
        connect_error(
            server,
            ErrorCategory::Config,
            "did not respond with the ZooKeeper protocol",
        )
        .with_reason(status_reasons::UNEXPECTED_RESPONSE)
    };

    let body = loop {
        match take_packet(input) {
            Ok(Some(body)) => break body,
            Ok(None) => {}
            Err(wire::DecodeError) => return Err(not_zookeeper()),
        }
        match stream.read_buf(input).await {
            Ok(1..) => {}
            // With TLS 1.3, the server rejects a client certificate only after the handshake.
            Err(error) if find_tls_reason(&error).is_some() => {
                return Err(tls_error(server, &error));
            }
            _ if input.is_empty() => return Err(closed_error(server, has_tls)),
            _ => return Err(not_zookeeper()),
        }
    };

    wire::read_connect_reply(&body).map_err(|_| not_zookeeper())
}

/// Builds the error for a server that closed the connection instead of opening a session. The
/// server gives no reason, so the message lists the possible ones.
fn closed_error(server: &str, has_tls: bool) -> BackendError {
    let tls_cause = if has_tls {
        "rejected the client certificate (tls.clientCertSecretRef)"
    } else {
        "expects TLS on this port"
    };
    let problem = format!(
        "closed the connection before a session was established: its ensemble has no quorum, it \
         has too many clients (maxClientCnxns), or it {tls_cause}"
    );
    connect_error(server, ErrorCategory::Unavailable, &problem)
}

/// Builds the error for a failed TLS handshake.
fn tls_error(server: &str, error: &std::io::Error) -> BackendError {
    if let Some(reason) = find_tls_reason(error) {
        let problem = format!("{} ({reason})", tls_explanation(reason));
        return connect_error(server, ErrorCategory::Tls, &problem);
    }

    // A server without TLS closes the connection when it receives a TLS handshake, and so does a
    // proxy whose upstream is down.
    let problem = format!(
        "closed the connection: it is temporarily unavailable, or it {} (not_tls)",
        tls_explanation("not_tls")
    );
    connect_error(server, ErrorCategory::Unavailable, &problem)
}

/// Builds an error that occurred while connecting. `problem` completes a sentence whose subject is
/// the server.
pub(super) fn connect_error(server: &str, category: ErrorCategory, problem: &str) -> BackendError {
    let message = format!("the ZooKeeper server {server} {problem}");
    BackendError::not_applied(category, message)
}

/// Removes the first packet from `input` and returns its body, or `None` if it is still incomplete.
pub(super) fn take_packet(input: &mut BytesMut) -> Result<Option<BytesMut>, wire::DecodeError> {
    let Some(length) = input.first_chunk::<4>() else {
        return Ok(None);
    };
    let length = usize::try_from(i32::from_be_bytes(*length)).map_err(|_| wire::DecodeError)?;
    if length > wire::MAX_PACKET_BYTES {
        return Err(wire::DecodeError);
    }

    if input.len() < 4 + length {
        return Ok(None);
    }
    input.advance(4);
    Ok(Some(input.split_to(length)))
}
