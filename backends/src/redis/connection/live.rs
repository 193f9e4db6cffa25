//! An established connection.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use pawl_lock::BackendError;
use redis::{Cmd, ErrorKind, RedisError, ServerErrorKind, Value, aio::MultiplexedConnection};
use tokio::task::JoinSet;

use super::{Invocation, ServerInfo};
use crate::{
    batcher,
    batcher::Batcher,
    connection::manager::OpenConnection,
    redis::{
        errors::{Failure, unknown_command},
        reply::not_understood,
    },
};

/// How long a `WAIT` may take, in milliseconds. It is shorter than any limit for silent connections.
const WAIT_MILLIS: u32 = 50;

/// An established connection, which may have ended since.
///
/// A call whose future is dropped is still made. Its answer is read and discarded.
pub type Connection = OpenConnection<Socket>;

/// The driver of a [`Connection`], and the properties of its server.
pub struct Socket {
    pub(super) commands: MultiplexedConnection,
    /// The server as messages name it.
    pub(super) server_name: String,
    pub(super) server: ArcSwap<ServerInfo>,
    pub(super) can_hear: bool,
    /// The server's uptime when the connection was made.
    pub(super) first_uptime: Duration,
    /// The calls of [`Connection::is_replicated`].
    pub(super) waits: Batcher<(), Result<bool, BackendError>>,
    /// The task that reads and writes the socket.
    pub(super) _driver: JoinSet<()>,
}

impl Connection {
    /// The server's properties, as of the start of the connection or the last [`Connection::refresh`].
    pub fn server(&self) -> Arc<ServerInfo> {
        self.server.load_full()
    }

    /// How long the server has been running: the uptime that it reported first, plus the age of the connection, which ends with
    /// the server. Later reports are not used, because they are wrong after the server's clock was set forward.
    pub fn uptime(&self) -> Duration {
        self.first_uptime + self.age()
    }

    /// Takes over the properties that another connection to the same server read.
    pub fn set_server(&self, server: Arc<ServerInfo>) {
        self.server.store(server);
    }

    /// Whether hints arrive. True also if no subscription was requested.
    pub fn can_hear(&self) -> bool {
        self.can_hear
    }

    /// Runs a script by its hash, or by its text if the server does not know the hash.
    pub async fn invoke(&self, invocation: &Invocation) -> Result<Value, BackendError> {
        match self.send(invocation.by_hash()).await {
            Err(error) if error.kind() == ErrorKind::Server(ServerErrorKind::NoScript) => {
                self.call(&invocation.by_text()).await
            }
            answer => answer.map_err(|error| self.fail(error)),
        }
    }

    /// Runs a command.
    pub async fn call(&self, command: &Cmd) -> Result<Value, BackendError> {
        self.send(command).await.map_err(|error| self.fail(error))
    }

    /// Whether `replicas` replicas have all writes that were answered on this connection before this call. Waits for that, but
    /// only for a moment: call it again if they may take longer.
    ///
    /// `WAIT` blocks the commands behind it. So there is one at a time, and calls that arrive meanwhile share the next one.
    pub async fn is_replicated(self: &Arc<Self>, replicas: u32) -> Result<bool, BackendError> {
        let connection = Arc::clone(self);
        let answer = self.waits.submit((), move |calls| async move {
            match connection.wait(replicas).await {
                Ok(is_replicated) => calls.iter().map(|()| Ok(is_replicated)).collect(),
                Err(error) => batcher::for_each(error, calls.len()),
            }
        });
        answer.await.unwrap_or_else(|| Err(not_understood()))
    }

    async fn wait(&self, replicas: u32) -> Result<bool, BackendError> {
        let mut command = Cmd::new();
        command.arg("WAIT").arg(replicas).arg(WAIT_MILLIS);
        match self.call(&command).await? {
            Value::Int(confirmed) => Ok(confirmed >= i64::from(replicas)),
            _ => Err(not_understood()),
        }
    }

    /// Reads the server's properties again.
    pub async fn refresh(&self) -> Result<(), BackendError> {
        let server = match self.send(Cmd::new().arg("INFO")).await {
            Ok(info) => read_info(&info),
            Err(error) if is_forbidden(&error) => ServerInfo::default(),
            Err(error) => return Err(self.fail(error)),
        };
        self.server.store(Arc::new(server));
        Ok(())
    }

    async fn send(&self, command: &Cmd) -> Result<Value, RedisError> {
        self.awaits(self.exchange(command)).await
    }

    /// Converts an error. A connection to a server that became a replica is left, because the server's name may lead to the
    /// new primary by now.
    fn fail(&self, error: RedisError) -> BackendError {
        if error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly) {
            self.discard();
        }
        Failure::of_call(&error).with_source(error)
    }
}

impl Socket {
    /// Whether the server takes writes and is nobody's replica. One that hides both `ROLE` and `INFO` is believed to.
    pub(super) async fn is_primary(&self) -> bool {
        match self.exchange(Cmd::new().arg("ROLE")).await {
            Ok(Value::Array(role)) => {
                matches!(role.first(), Some(Value::BulkString(role)) if role == b"master")
            }
            _ => !self.server.load().is_replica,
        }
    }

    pub(super) async fn exchange(&self, command: &Cmd) -> Result<Value, RedisError> {
        let answer = self.commands.clone().send_packed_command(command).await;
        answer.and_then(Value::extract_error)
    }
}

/// Whether the command is unavailable: the ACL forbids it, or it was renamed or disabled.
pub(super) fn is_forbidden(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Server(ServerErrorKind::NoPerm) || unknown_command(error).is_some()
}

/// Parses the answer of `INFO`.
pub(super) fn read_info(info: &Value) -> ServerInfo {
    match info {
        Value::BulkString(text) => ServerInfo::parse(&String::from_utf8_lossy(text)),
        Value::VerbatimString { text, .. } => ServerInfo::parse(text),
        _ => ServerInfo::default(),
    }
}
