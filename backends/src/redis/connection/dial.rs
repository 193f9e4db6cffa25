//! Dials a server at a known address: opens the socket, performs the TLS handshake, logs in, reads
//! the server's properties, and subscribes.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use pawl_kit::tls::find_tls_reason;
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, ProtocolVersion, PushInfo, PushKind,
    RedisConnectionInfo, RedisError, Value, aio::MultiplexedConnection,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::sync::CancellationToken;

use super::{
    ChannelSubscription, RedisEndpoint, RedisSocket, ServerAddress, ServerInfo, ServerKind,
    SubscriptionEvent, TlsSource,
    established::{is_forbidden, parse_info},
    framing::RespFraming,
    sentinel::SENTINEL_TIMEOUT,
};
use crate::{
    batcher::Batcher,
    connection::{
        dns,
        limit::LimitedStream,
        tcp::{self, TcpTimeouts},
    },
    redis::{
        cluster::MAP_REQUEST_TIMEOUT,
        errors::{REQUIRED_COMMANDS, RedisBackendError, unknown_command},
    },
};

/// The timeout for unacknowledged data bounds how late an abandoned call can arrive.
const TCP_TIMEOUTS: TcpTimeouts = TcpTimeouts {
    unacknowledged: Duration::from_secs(10),
    keepalive_idle: Duration::from_secs(10),
    keepalive_interval: Duration::from_secs(3),
};
/// How many commands can be queued for the socket before callers have to wait.
const COMMAND_QUEUE_SIZE: usize = 256;
/// How long a port may take to reveal whether it speaks TLS.
const TLS_DETECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// The oldest supported Redis version, as `(major, minor)`.
const MIN_SERVER_VERSION: (u32, u32) = (7, 0);
/// The version of a server that does not report one.
const UNKNOWN_VERSION: (u32, u32) = (0, 0);

/// Connects with RESP3, and falls back to RESP2 if the server does not support it. A RESP2
/// connection cannot receive the subscription's messages.
///
/// `endpoint` must be the server itself, not a primary to be looked up at Sentinels. `closed` is
/// cancelled when the connection closes.
pub(super) async fn connect(
    endpoint: &RedisEndpoint,
    subscription: Option<&ChannelSubscription>,
    closed: &CancellationToken,
) -> Result<RedisSocket, RedisBackendError> {
    match connect_with_protocol(endpoint, subscription, ProtocolVersion::RESP3, closed).await {
        Err(DialError::Resp3Unsupported) => {
            connect_with_protocol(endpoint, None, ProtocolVersion::RESP2, closed)
                .await
                .map(|mut connection| {
                    // The flag is only false if hints were requested and cannot arrive.
                    connection.receives_hints = subscription.is_none();
                    connection
                })
        }
        connected => connected,
    }
    .map_err(|error| match error {
        DialError::Failed(failure) => failure,
        DialError::Resp3Unsupported => RedisBackendError::missing_command("HELLO"),
    })
}

/// The reason why dialing with one protocol version failed.
enum DialError {
    Failed(RedisBackendError),
    /// The server does not support `HELLO` or RESP3. Either it is a proxy, or an administrator has
    /// renamed the command.
    Resp3Unsupported,
}

impl From<RedisBackendError> for DialError {
    fn from(failure: RedisBackendError) -> Self {
        Self::Failed(failure)
    }
}

async fn connect_with_protocol(
    endpoint: &RedisEndpoint,
    subscription: Option<&ChannelSubscription>,
    protocol: ProtocolVersion,
    closed: &CancellationToken,
) -> Result<RedisSocket, DialError> {
    let to_dial_error = |error| unreachable_error(endpoint, &error);
    let address = match &endpoint.address {
        ServerAddress::Tcp { host, port } => (host.as_str(), *port),
        ServerAddress::Unix(path) => {
            let stream = UnixStream::connect(path).await.map_err(to_dial_error)?;
            return redis_handshake(endpoint, subscription, protocol, closed, stream).await;
        }
        ServerAddress::SentinelPrimary(_) => {
            return Err(to_dial_error(io::ErrorKind::AddrNotAvailable.into()).into());
        }
    };

    let resolved = resolve(endpoint, address).await?;
    let stream = tcp::connect(&resolved).await;
    let stream = stream.map_err(to_dial_error)?;
    TCP_TIMEOUTS.apply(&stream).map_err(to_dial_error)?;

    // The diagnoses below connect to the same address, because the name may resolve to another.
    let (host, _) = address;
    let peer = stream.peer_addr().map_err(to_dial_error)?;
    if let Some(tls) = &endpoint.tls {
        let stream = tls_handshake(endpoint, tls, host, peer, stream).await?;
        return redis_handshake(endpoint, subscription, protocol, closed, stream).await;
    }

    // If the plain-text handshake fails, check whether the server expects TLS, for a clearer error.
    match redis_handshake(endpoint, subscription, protocol, closed, stream).await {
        Err(DialError::Failed(failure))
            if matches!(
                failure.category,
                ErrorCategory::Connection | ErrorCategory::Protocol
            ) && speaks_tls(host, peer).await =>
        {
            Err(RedisBackendError::tls(&endpoint.name(), "tls_expected").into())
        }
        result => result,
    }
}

async fn resolve(
    endpoint: &RedisEndpoint,
    (host, port): (&str, u16),
) -> Result<Vec<SocketAddr>, RedisBackendError> {
    // The requests that discover servers time out before `connect_timeout` does.
    let dial_timeout = match endpoint.kind {
        ServerKind::Standalone => endpoint.connect_timeout,
        ServerKind::ClusterNode => MAP_REQUEST_TIMEOUT,
        ServerKind::Sentinel => SENTINEL_TIMEOUT,
    };

    let resolved = dns::resolve(host, port, dial_timeout).await;
    resolved.map_err(|error| {
        let message = error.to_string();
        RedisBackendError::new(ErrorCategory::Connection, CallOutcome::NotApplied, message)
    })
}

fn unreachable_error(endpoint: &RedisEndpoint, error: &io::Error) -> RedisBackendError {
    let name = endpoint.name();
    // The error kind has the clearer message, but only an error of the system has a specific kind.
    let reason = match error.raw_os_error() {
        Some(_) => error.kind().to_string(),
        None => error.to_string(),
    };
    RedisBackendError::new(
        ErrorCategory::Connection,
        CallOutcome::NotApplied,
        format!("the Redis server {name} cannot be reached: {reason}"),
    )
}

/// Performs the TLS handshake, and diagnoses the cause if it fails.
async fn tls_handshake(
    endpoint: &RedisEndpoint,
    tls: &TlsSource,
    host: &str,
    address: SocketAddr,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>, RedisBackendError> {
    let name = rustls::pki_types::ServerName::try_from(host.to_owned())
        .map_err(|_| RedisBackendError::tls(&endpoint.name(), "name_mismatch"))?;

    let handshake = async {
        let stream = TlsConnector::from(tls.get()?).connect(name, stream).await;
        Ok::<_, RedisBackendError>(match stream {
            Ok(stream) => check_client_cert_accepted(stream).await,
            Err(error) => Err(error),
        })
    };

    // A plain-text server may wait for a line break that the handshake never sends. Time out early
    // enough to diagnose that.
    let result = timeout(endpoint.connect_timeout * 2 / 3, handshake).await;
    let error = match result {
        Ok(result) => match result? {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        },
        Err(_) => io::ErrorKind::TimedOut.into(),
    };

    Err(match find_tls_reason(&error) {
        Some(reason) => RedisBackendError::tls(&endpoint.name(), reason),
        None if speaks_plain_text(address).await => {
            RedisBackendError::tls(&endpoint.name(), "not_tls")
        }
        None => unreachable_error(endpoint, &error),
    })
}

/// Returns whether a port responds in plain text, to improve an error message. Sends no secrets.
async fn speaks_plain_text(address: SocketAddr) -> bool {
    let ping = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"PING\r\n").await?;
        stream.read_u8().await
    };
    matches!(
        timeout(TLS_DETECTION_TIMEOUT, ping).await,
        Ok(Ok(b'+' | b'-'))
    )
}

/// Returns whether a port responds to a TLS handshake, to improve an error message. Trusts no
/// certificate, and sends nothing but the handshake.
async fn speaks_tls(host: &str, address: SocketAddr) -> bool {
    let Ok(builder) = rustls::ClientConfig::builder_with_provider(pawl_kit::tls::provider())
        .with_safe_default_protocol_versions()
    else {
        return false;
    };
    let config = builder
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let Ok(name) = rustls::pki_types::ServerName::try_from(host.to_owned()) else {
        return false;
    };

    let handshake = async {
        let stream = TcpStream::connect(address).await?;
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await.map(drop)
    };

    match timeout(TLS_DETECTION_TIMEOUT, handshake).await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => find_tls_reason(&error).is_some_and(|reason| reason != "not_tls"),
        Err(_) => false,
    }
}

/// Sends a `PING` to find out whether the server has accepted the client certificate.
///
/// With TLS 1.3, a server rejects a certificate only after the handshake, by sending an alert and
/// closing the connection. The driver would fail on a write before it read the alert, so this
/// function reads the alert first.
async fn check_client_cert_accepted<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
) -> io::Result<S> {
    let written = async {
        stream.write_all(b"PING\r\n").await?;
        stream.flush().await
    };
    let written = written.await;

    // The response is a single line: `PONG`, or an error saying that a password is required.
    loop {
        match stream.read_u8().await {
            Ok(b'\n') => return Ok(stream),
            Ok(_) => {}
            Err(error) if find_tls_reason(&error).is_some() => return Err(error),
            Err(error) => return Err(written.err().unwrap_or(error)),
        }
    }
}

/// Disables the library's timeouts, and passes published messages to `subscription`.
fn connection_config(subscription: Option<&ChannelSubscription>) -> AsyncConnectionConfig {
    let mut config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(COMMAND_QUEUE_SIZE);
    if let Some(subscription) = subscription {
        let notify = Arc::clone(&subscription.notify);
        config = config.set_push_sender(move |push: PushInfo| {
            if let (PushKind::Message, [_, Value::BulkString(message)]) = (&push.kind, &*push.data)
            {
                notify(SubscriptionEvent::Message(message));
            }
            Ok::<(), redis::aio::SendError>(())
        });
    }

    config
}

/// Logs in, reads the server's properties, and subscribes.
async fn redis_handshake<S>(
    endpoint: &RedisEndpoint,
    subscription: Option<&ChannelSubscription>,
    protocol: ProtocolVersion,
    closed: &CancellationToken,
    stream: S,
) -> Result<RedisSocket, DialError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let server_name = endpoint.name();
    let to_dial_error = |error: RedisError| {
        DialError::from(match (endpoint.kind, error.code()) {
            (ServerKind::Sentinel, Some("NOAUTH")) => {
                RedisBackendError::missing_sentinel_password(&server_name)
            }
            _ => RedisBackendError::from_connect(&server_name, &error),
        })
    };

    let (mut commands, driver) = MultiplexedConnection::new_with_config(
        &login_settings(endpoint, protocol)?,
        LimitedStream::<_, RespFraming>::new(stream),
        connection_config(subscription),
    )
    .await
    .map_err(|error| {
        if protocol == ProtocolVersion::RESP3 && is_resp3_unsupported(&error) {
            DialError::Resp3Unsupported
        } else {
            to_dial_error(error)
        }
    })?;

    let mut driver_task = JoinSet::new();
    let closed = closed.clone();
    driver_task.spawn(async move {
        driver.await;
        closed.cancel();
    });

    // The client name helps administrators read `CLIENT LIST`. It is optional, because the ACL may
    // forbid setting it.
    let set_name_connection = commands.clone();
    let mut set_name = Cmd::new();
    set_name.arg("CLIENT").arg("SETNAME").arg("pawl");
    let server_info = async {
        match endpoint.kind {
            ServerKind::Standalone | ServerKind::ClusterNode => fetch_server_info(&commands).await,
            ServerKind::Sentinel => Ok((ServerInfo::default(), None)),
        }
    };
    let (set_name_result, server) =
        futures::join!(send(set_name_connection, &set_name), server_info);
    if let Err(error) = set_name_result
        && !is_forbidden(&error)
    {
        return Err(to_dial_error(error));
    }

    let (server, missing_command) = server.map_err(to_dial_error)?;
    if let Some(failure) = incompatibility_error(endpoint, &server, missing_command) {
        return Err(failure.into());
    }

    let receives_hints = match subscription {
        None => true,
        Some(subscription) => match commands.subscribe(&subscription.channel).await {
            Ok(()) => true,
            Err(error) if is_forbidden(&error) => false,
            Err(error) => return Err(to_dial_error(error)),
        },
    };

    Ok(RedisSocket {
        commands,
        server_name,
        initial_uptime: server.uptime,
        server_info: ArcSwap::from_pointee(server),
        receives_hints,
        is_read_only: endpoint.is_read_only,
        needs_ro_commands: false.into(),
        contact_period: None,
        checked_record: ArcSwapOption::empty(),
        wait_batcher: Batcher::serial(usize::MAX),
        uploads: Mutex::default(),
        _driver: driver_task,
    })
}

/// Returns an error if the server is of an unexpected kind, is too old, or lacks a required
/// command.
fn incompatibility_error(
    endpoint: &RedisEndpoint,
    server: &ServerInfo,
    missing_command: Option<&str>,
) -> Option<RedisBackendError> {
    let name = endpoint.name();
    match (endpoint.kind, server.kind) {
        (_, ServerKind::Sentinel) => return Some(RedisBackendError::unexpected_sentinel(&name)),
        (ServerKind::Standalone, ServerKind::ClusterNode) => {
            return Some(RedisBackendError::unexpected_cluster_node(&name));
        }
        _ => {}
    }

    if server.version < MIN_SERVER_VERSION && server.version != UNKNOWN_VERSION {
        return Some(RedisBackendError::unsupported_version(&name));
    }
    missing_command.map(RedisBackendError::missing_command)
}

/// Returns whether an error means that RESP3 is unsupported. Servers and proxies report this in
/// different ways.
fn is_resp3_unsupported(error: &RedisError) -> bool {
    error.kind() == ErrorKind::RESP3NotSupported
        || error.code() == Some("NOPROTO")
        || unknown_command(error) == Some("HELLO")
}

/// Builds the driver's login settings: the protocol version, the database and the credentials.
fn login_settings(
    endpoint: &RedisEndpoint,
    protocol: ProtocolVersion,
) -> Result<RedisConnectionInfo, RedisBackendError> {
    let mut settings = RedisConnectionInfo::default()
        .set_protocol(protocol)
        .set_db(endpoint.database)
        .set_skip_set_lib_name();

    let credentials = endpoint.credentials.get()?;
    if let Some(password) = credentials.password {
        settings = settings
            .set_username(credentials.username.as_deref().unwrap_or("default"))
            .set_password(password.expose());
    }
    Ok(settings)
}

/// Returns the server's properties, and the first required command that it lacks, if any.
/// Properties that the ACL hides keep their default values.
async fn fetch_server_info(
    commands: &MultiplexedConnection,
) -> Result<(ServerInfo, Option<&'static str>), RedisError> {
    let mut info = Cmd::new();
    info.arg("INFO");
    let mut command_info = Cmd::new();
    command_info
        .arg("COMMAND")
        .arg("INFO")
        .arg(&REQUIRED_COMMANDS[..]);
    let (info, command_info) = futures::join!(
        send(commands.clone(), &info),
        send(commands.clone(), &command_info)
    );

    let server = match info {
        Ok(info) => parse_info(&info),
        Err(error) if is_forbidden(&error) => ServerInfo::default(),
        Err(error) => return Err(error),
    };

    let is_supported =
        |value: &Value| matches!(value, Value::Array(command) if !command.is_empty());
    let Ok(Value::Array(command_info)) = command_info else {
        return Ok((server, None));
    };
    let missing = REQUIRED_COMMANDS
        .iter()
        .zip(&command_info)
        .find_map(|(command, description)| (!is_supported(description)).then_some(*command));
    Ok((server, missing))
}

async fn send(mut commands: MultiplexedConnection, command: &Cmd) -> Result<Value, RedisError> {
    commands.send_packed_command(command).await?.extract_error()
}
