//! Dials a server at a known address: opens the socket, performs the TLS handshake, logs in, reads
//! the server's properties, and subscribes.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use pawl_kit::tls::tls_reason_in;
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, ProtocolVersion, PushInfo, PushKind,
    RedisConnectionInfo, RedisError, Value, aio::MultiplexedConnection,
};
use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::sync::CancellationToken;

use super::{
    Address, Endpoint, Kind, Notice, ServerInfo, Socket, Subscription, TlsSource,
    live::{is_forbidden, read_info},
};
use crate::{
    batcher::Batcher,
    redis::errors::{COMMANDS, Failure, unknown_command},
};

/// How long data may stay unacknowledged before TCP closes the connection. This bounds how late an
/// abandoned call can arrive.
const UNACKNOWLEDGED_AFTER: Duration = Duration::from_secs(10);
/// How long a connection must be idle before TCP sends the first keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// The time between two keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// How many keepalive probes may go unanswered before TCP closes the connection.
const KEEPALIVE_PROBES: u32 = 3;
/// How many commands can be queued for the socket before callers have to wait.
const QUEUE: usize = 256;
/// How long a port may take to reveal whether it speaks TLS.
const LISTEN: Duration = Duration::from_millis(500);

/// Connects with RESP3, and falls back to RESP2 if the server does not support it. A RESP2
/// connection cannot receive the subscription's messages.
///
/// `endpoint` must be the server itself, not a primary to be looked up at Sentinels. `closed` is
/// cancelled when the connection closes.
pub(super) async fn reach(
    endpoint: &Endpoint,
    subscription: Option<&Subscription>,
    left: &CancellationToken,
) -> Result<Socket, Failure> {
    match connect_by(endpoint, subscription, ProtocolVersion::RESP3, left).await {
        Err(Refused::Resp3) => connect_by(endpoint, None, ProtocolVersion::RESP2, left)
            .await
            .map(|mut connection| {
                connection.can_hear = subscription.is_none();
                connection
            }),
        connected => connected,
    }
    .map_err(|refused| match refused {
        Refused::Failure(failure) => failure,
        Refused::Resp3 => Failure::no_command("HELLO"),
    })
}

/// The reason why dialing with one protocol version failed.
enum Refused {
    Failure(Failure),
    /// The server does not support `HELLO` or RESP3. Either it is a proxy, or an administrator has
    /// renamed the command.
    Resp3,
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

async fn connect_by(
    endpoint: &Endpoint,
    subscription: Option<&Subscription>,
    protocol: ProtocolVersion,
    left: &CancellationToken,
) -> Result<Socket, Refused> {
    let unreachable = |error| unreachable(endpoint, &error);
    let address = match &endpoint.address {
        Address::Tcp { host, port } => (host.as_str(), *port),
        Address::Unix(path) => {
            let stream = UnixStream::connect(path).await.map_err(unreachable)?;
            return greet(endpoint, subscription, protocol, left, stream).await;
        }
        Address::Primary(_) => {
            return Err(unreachable(std::io::ErrorKind::AddrNotAvailable.into()).into());
        }
    };

    let stream = TcpStream::connect(address).await.map_err(unreachable)?;
    set_options(&stream).map_err(|error| unreachable(error.into()))?;

    if let Some(tls) = &endpoint.tls {
        let stream = encrypt(endpoint, tls, address, stream).await?;
        return greet(endpoint, subscription, protocol, left, stream).await;
    }

    // If the plain-text handshake fails, check whether the server expects TLS, for a clearer error.
    match greet(endpoint, subscription, protocol, left, stream).await {
        Err(Refused::Failure(failure))
            if matches!(
                failure.category,
                ErrorCategory::Connection | ErrorCategory::Protocol
            ) && speaks_tls(address).await =>
        {
            Err(Failure::tls(&endpoint.name(), "tls_expected").into())
        }
        greeted => greeted,
    }
}

fn unreachable(endpoint: &Endpoint, error: &std::io::Error) -> Failure {
    let name = endpoint.name();
    // The error kind has the clearer message, but a failed DNS lookup has no specific kind.
    let reason = match error.raw_os_error() {
        Some(_) => error.kind().to_string(),
        None => error.to_string(),
    };
    Failure::new(
        ErrorCategory::Connection,
        CallOutcome::NotApplied,
        format!("the Redis server {name} cannot be reached: {reason}"),
    )
}

/// Performs the TLS handshake, and diagnoses the cause if it fails.
async fn encrypt(
    endpoint: &Endpoint,
    tls: &TlsSource,
    address: (&str, u16),
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>, Failure> {
    let name = rustls::pki_types::ServerName::try_from(address.0.to_owned())
        .map_err(|_| Failure::tls(&endpoint.name(), "name_mismatch"))?;

    let handshake = async {
        let stream = TlsConnector::from(tls.get()?).connect(name, stream).await;
        Ok::<_, Failure>(match stream {
            Ok(stream) => knock(stream).await,
            Err(error) => Err(error),
        })
    };

    // A plain-text server may wait for a line break that the handshake never sends. Time out early
    // enough to diagnose that.
    let shaken = timeout(endpoint.connect_timeout * 2 / 3, handshake).await;
    let error = match shaken {
        Ok(shaken) => match shaken? {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        },
        Err(_) => std::io::ErrorKind::TimedOut.into(),
    };

    Err(match tls_reason_in(&error) {
        Some(reason) => Failure::tls(&endpoint.name(), reason),
        None if speaks_plainly(address).await => Failure::tls(&endpoint.name(), "not_tls"),
        None => unreachable(endpoint, &error),
    })
}

/// Returns whether a port responds in plain text, to improve an error message. Sends no secrets.
async fn speaks_plainly(address: (&str, u16)) -> bool {
    let ask = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"PING\r\n").await?;
        stream.read_u8().await
    };
    matches!(timeout(LISTEN, ask).await, Ok(Ok(b'+' | b'-')))
}

/// Returns whether a port responds to a TLS handshake, to improve an error message. Trusts no
/// certificate, and sends nothing but the handshake.
async fn speaks_tls(address: (&str, u16)) -> bool {
    let Ok(builder) = rustls::ClientConfig::builder_with_provider(pawl_kit::tls::provider())
        .with_safe_default_protocol_versions()
    else {
        return false;
    };
    let config = builder
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let Ok(name) = rustls::pki_types::ServerName::try_from(address.0.to_owned()) else {
        return false;
    };

    let ask = async {
        let stream = TcpStream::connect(address).await?;
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await.map(drop)
    };

    match timeout(LISTEN, ask).await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => tls_reason_in(&error).is_some_and(|reason| reason != "not_tls"),
        Err(_) => false,
    }
}

/// Sends a `PING` to find out whether the server has accepted the client certificate.
///
/// With TLS 1.3, a server rejects a certificate only after the handshake, by sending an alert and
/// closing the connection. The driver would fail on a write before it read the alert, so this
/// function reads it.
async fn knock<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S) -> std::io::Result<S> {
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
            Err(error) if tls_reason_in(&error).is_some() => return Err(error),
            Err(error) => return Err(written.err().unwrap_or(error)),
        }
    }
}

fn set_options(stream: &TcpStream) -> rustix::io::Result<()> {
    let millis = u32::try_from(UNACKNOWLEDGED_AFTER.as_millis()).unwrap_or(u32::MAX);

    sockopt::set_tcp_nodelay(stream, true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    sockopt::set_tcp_user_timeout(stream, millis)
}

/// Logs in, reads the server's properties, and subscribes.
async fn greet<S>(
    endpoint: &Endpoint,
    subscription: Option<&Subscription>,
    protocol: ProtocolVersion,
    left: &CancellationToken,
    stream: S,
) -> Result<Socket, Refused>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let server_name = endpoint.name();
    let failed = |error: RedisError| Refused::from(Failure::of_connect(&server_name, &error));

    let mut config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(QUEUE);
    if let Some(subscription) = subscription {
        let notify = Arc::clone(&subscription.notify);
        config = config.set_push_sender(move |push: PushInfo| {
            if let (PushKind::Message, [_, Value::BulkString(message)]) = (&push.kind, &*push.data)
            {
                notify(Notice::Message(message));
            }
            Ok::<(), redis::aio::SendError>(())
        });
    }

    let (mut commands, driver) =
        MultiplexedConnection::new_with_config(&identity(endpoint, protocol)?, stream, config)
            .await
            .map_err(|error| {
                if protocol == ProtocolVersion::RESP3 && is_resp3_unknown(&error) {
                    Refused::Resp3
                } else {
                    failed(error)
                }
            })?;

    let mut running = JoinSet::new();
    let left = left.clone();
    running.spawn(async move {
        driver.await;
        left.cancel();
    });

    // The client name helps administrators read `CLIENT LIST`. It is optional, because the ACL may
    // forbid setting it.
    let set_name_connection = commands.clone();
    let mut set_name = Cmd::new();
    set_name.arg("CLIENT").arg("SETNAME").arg("pawl");
    let learned = async {
        match endpoint.kind {
            Kind::Standalone | Kind::ClusterNode => learn(&commands).await,
            Kind::Sentinel => Ok((ServerInfo::default(), None)),
        }
    };
    let (set_name_result, server) = futures::join!(send(set_name_connection, &set_name), learned);
    if let Err(error) = set_name_result
        && !is_forbidden(&error)
    {
        return Err(failed(error));
    }

    let (server, missing) = server.map_err(failed)?;
    if let Some(failure) = unusable(endpoint, &server, missing) {
        return Err(failure.into());
    }

    let can_hear = match subscription {
        None => true,
        Some(subscription) => match commands.subscribe(&subscription.channel).await {
            Ok(()) => true,
            Err(error) if is_forbidden(&error) => false,
            Err(error) => return Err(failed(error)),
        },
    };

    Ok(Socket {
        commands,
        server_name,
        first_uptime: server.uptime,
        server: ArcSwap::from_pointee(server),
        can_hear,
        waits: Batcher::in_turns(usize::MAX),
        _driver: running,
    })
}

/// Returns an error if the server is of an unexpected kind, is too old, or lacks a required
/// command.
fn unusable(endpoint: &Endpoint, server: &ServerInfo, missing: Option<&str>) -> Option<Failure> {
    let name = endpoint.name();
    match (endpoint.kind, server.kind) {
        (_, Kind::Sentinel) => return Some(Failure::is_sentinel(&name)),
        (Kind::Standalone, Kind::ClusterNode) => return Some(Failure::is_cluster_node(&name)),
        _ => {}
    }

    // The version is (0, 0) if the server does not report it.
    if server.version < (7, 0) && server.version != (0, 0) {
        return Some(Failure::too_old(&name));
    }
    missing.map(Failure::no_command)
}

/// Returns whether an error means that RESP3 is unsupported. Servers and proxies report this in
/// different ways.
fn is_resp3_unknown(error: &RedisError) -> bool {
    error.kind() == ErrorKind::RESP3NotSupported
        || error.code() == Some("NOPROTO")
        || unknown_command(error) == Some("HELLO")
}

/// Builds the driver's login settings: the protocol version, the database and the credentials.
fn identity(
    endpoint: &Endpoint,
    protocol: ProtocolVersion,
) -> Result<RedisConnectionInfo, Failure> {
    let mut identity = RedisConnectionInfo::default()
        .set_protocol(protocol)
        .set_db(endpoint.database)
        .set_skip_set_lib_name();

    let credentials = endpoint.credentials.get()?;
    if let Some(password) = credentials.password {
        identity = identity
            .set_username(credentials.username.as_deref().unwrap_or("default"))
            .set_password(password.expose());
    }
    Ok(identity)
}

/// Returns the server's properties, and the first required command that it lacks, if any.
/// Properties that the ACL hides keep their default values.
async fn learn(
    commands: &MultiplexedConnection,
) -> Result<(ServerInfo, Option<&'static str>), RedisError> {
    let mut info = Cmd::new();
    info.arg("INFO");
    let mut known = Cmd::new();
    known.arg("COMMAND").arg("INFO").arg(&COMMANDS[..]);
    let (info, known) = futures::join!(
        send(commands.clone(), &info),
        send(commands.clone(), &known)
    );

    let server = match info {
        Ok(info) => read_info(&info),
        Err(error) if is_forbidden(&error) => ServerInfo::default(),
        Err(error) => return Err(error),
    };

    let is_served = |value: &Value| matches!(value, Value::Array(command) if !command.is_empty());
    let Ok(Value::Array(known)) = known else {
        return Ok((server, None));
    };
    let missing = COMMANDS
        .iter()
        .zip(&known)
        .find_map(|(command, served)| (!is_served(served)).then_some(*command));
    Ok((server, missing))
}

async fn send(mut commands: MultiplexedConnection, command: &Cmd) -> Result<Value, RedisError> {
    commands.send_packed_command(command).await?.extract_error()
}
