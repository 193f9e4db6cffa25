//! An established connection, and the commands that are sent over it.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use pawl_lock::BackendError;
use redis::{
    Cmd, ErrorKind, Pipeline, RedisError, ServerErrorKind, Value, aio::MultiplexedConnection,
};
use tokio::{task::JoinSet, time::Instant};

use super::{ScriptInvocation, ServerInfo, contact::ContactPeriod, invocation::EvalCommands};
use crate::{
    batcher::{self, Batcher},
    connection::manager::OpenConnection,
    redis::{
        errors::{RedisBackendError, unknown_command},
        recovery::CheckedRecord,
        reply::unexpected_reply,
    },
};

/// The timeout of one `WAIT`, in milliseconds. It is shorter than any response timeout, so a `WAIT`
/// does not make the connection look unresponsive.
const WAIT_TIMEOUT_MILLIS: u32 = 50;

/// An established connection, which may have closed since.
///
/// Dropping a call's future does not cancel its command. The response is still read, and ignored.
pub type RedisConnection = OpenConnection<RedisSocket>;

/// The driver of a [`RedisConnection`], and the properties of its server.
pub struct RedisSocket {
    pub(super) commands: MultiplexedConnection,
    /// The server's name for logs and error messages.
    pub(super) server_name: String,
    pub(super) server_info: ArcSwap<ServerInfo>,
    pub(super) receives_hints: bool,
    /// Whether every script is declared `no-writes`.
    pub(super) is_read_only: bool,
    /// Whether the login was refused `EVALSHA`, as one that can only read is.
    pub(super) needs_ro_commands: AtomicBool,
    /// The period in which the Sentinels named this server, if their silence ends its use.
    pub(super) contact_period: Option<ContactPeriod>,
    /// The server's uptime when the connection was established.
    pub(super) initial_uptime: Duration,
    /// What the last check of the recovery record has found on this connection.
    pub(in crate::redis) checked_record: ArcSwapOption<CheckedRecord>,
    /// Batches the calls of [`RedisConnection::is_replicated`].
    pub(super) wait_batcher: Batcher<(), Result<bool, BackendError>>,
    /// When each script was last sent with `EVAL`, by its hash.
    pub(super) uploads: Mutex<HashMap<&'static str, Instant>>,
    /// The task that reads and writes the socket.
    pub(super) _driver: JoinSet<()>,
}

impl RedisConnection {
    /// Returns the server's properties, as read when dialing or by the last
    /// [`RedisConnection::refresh_server_info`].
    pub fn server_info(&self) -> Arc<ServerInfo> {
        self.server_info.load_full()
    }

    /// Returns the server's name for logs and error messages.
    pub fn server_name(&self) -> &str {
        &self.server_name
    }

    /// Returns how long the server has been running.
    ///
    /// This is the uptime that the server reported when the connection was dialed, plus the age of
    /// the connection, which cannot outlive the server. Later reports are ignored, because they are
    /// too high after the server's clock has been set forward.
    pub fn uptime(&self) -> Duration {
        self.initial_uptime + self.age()
    }

    /// Stores the properties that another connection has read from the same server.
    pub fn set_server_info(&self, server: Arc<ServerInfo>) {
        self.server_info.store(server);
    }

    /// Returns whether hints arrive on this connection. Also true if no subscription was requested.
    pub fn receives_hints(&self) -> bool {
        self.receives_hints
    }

    /// Runs a script with `EVALSHA`, and falls back to `EVAL` if the server has not cached it.
    ///
    /// A script is fifty times as large as a call. So of the calls that miss it together, only the
    /// first sends it, and the others repeat their `EVALSHA` behind that.
    pub async fn invoke(&self, invocation: &ScriptInvocation) -> Result<Value, BackendError> {
        let result = if self.is_read_only {
            Box::pin(self.send_script_read_only(invocation)).await
        } else {
            self.send_script(invocation).await
        };
        result.map_err(|error| self.handle_error(error))
    }

    /// Sends a script so that the server refuses any write in it.
    ///
    /// A login that can only read needs `EVALSHA_RO`, which a sidecar's own login may lack.
    async fn send_script_read_only(
        &self,
        invocation: &ScriptInvocation,
    ) -> Result<Value, RedisError> {
        // A replica would run a script without writes even if that needs the primary's data.
        let script = if self.server_info.load().is_replica {
            invocation.script()
        } else {
            invocation.script().without_writes()
        };

        if !self.needs_ro_commands.load(Ordering::Relaxed) {
            let result = self
                .send_script(&invocation.for_script(script, EvalCommands::PLAIN))
                .await;
            if !result.as_ref().is_err_and(is_forbidden) {
                return result;
            }
        }

        let value = self
            .send_script(&invocation.for_script(script, EvalCommands::READ_ONLY))
            .await?;
        self.needs_ro_commands.store(true, Ordering::Relaxed);
        Ok(value)
    }

    async fn send_script(&self, invocation: &ScriptInvocation) -> Result<Value, RedisError> {
        let sent_at = Instant::now();
        let mut result = self.send(invocation.evalsha()).await;
        if is_missing(&result) && self.was_uploaded_since(invocation, sent_at) {
            result = self.send(invocation.evalsha()).await;
        }
        if is_missing(&result) {
            self.uploads
                .lock()
                .insert(invocation.hash(), Instant::now());
            result = self.send(&invocation.to_eval()).await;
        }
        result
    }

    fn was_uploaded_since(&self, invocation: &ScriptInvocation, instant: Instant) -> bool {
        self.uploads.lock().get(invocation.hash()) >= Some(&instant)
    }

    /// Sends a command and waits for its response.
    pub async fn call(&self, command: &Cmd) -> Result<Value, BackendError> {
        self.send(command)
            .await
            .map_err(|error| self.handle_error(error))
    }

    /// Returns whether `replicas` replicas have received all writes that completed on this
    /// connection before this call. It only waits briefly, so call it again to allow more time.
    ///
    /// `WAIT` blocks the commands behind it. So only one is in flight at a time, and the calls that
    /// arrive meanwhile share the next one.
    pub async fn is_replicated(self: &Arc<Self>, replicas: u32) -> Result<bool, BackendError> {
        let connection = Arc::clone(self);
        let response = self.wait_batcher.submit((), move |calls| async move {
            match connection.wait_for_replicas(replicas).await {
                Ok(is_replicated) => calls.iter().map(|()| Ok(is_replicated)).collect(),
                Err(error) => batcher::repeat_error(error, calls.len()),
            }
        });

        response.await.unwrap_or_else(|| Err(unexpected_reply()))
    }

    async fn wait_for_replicas(&self, replicas: u32) -> Result<bool, BackendError> {
        let mut command = Cmd::new();
        command.arg("WAIT").arg(replicas).arg(WAIT_TIMEOUT_MILLIS);

        match self.call(&command).await? {
            Value::Int(confirmed) => Ok(confirmed >= i64::from(replicas)),
            _ => Err(unexpected_reply()),
        }
    }

    /// Reads the server's properties again with `INFO`.
    pub async fn refresh_server_info(&self) -> Result<(), BackendError> {
        let server = match self.send(Cmd::new().arg("INFO")).await {
            Ok(info) => parse_info(&info),
            Err(error) if is_forbidden(&error) => ServerInfo::default(),
            Err(error) => return Err(self.handle_error(error)),
        };

        self.server_info.store(Arc::new(server));
        Ok(())
    }

    async fn send(&self, command: &Cmd) -> Result<Value, RedisError> {
        self.track_response(self.round_trip(command)).await
    }

    /// Converts a driver error. If the server has become a replica, the connection is discarded,
    /// because the server's DNS name may resolve to the new primary by now.
    fn handle_error(&self, error: RedisError) -> BackendError {
        if error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly) {
            self.discard();
        }
        RedisBackendError::from_call(&error).with_source(error)
    }
}

impl RedisSocket {
    /// Returns whether the server is a primary. A server that hides both `ROLE` and `INFO` is
    /// assumed to be one.
    pub(super) async fn is_primary(&self) -> bool {
        match self.round_trip(Cmd::new().arg("ROLE")).await {
            Ok(Value::Array(role)) => {
                matches!(role.first(), Some(Value::BulkString(role)) if role == b"master")
            }
            _ => !self.server_info.load().is_replica,
        }
    }

    /// Sends a command and waits for its response, without any timeout.
    pub(super) async fn round_trip(&self, command: &Cmd) -> Result<Value, RedisError> {
        let response = self.commands.clone().send_packed_command(command).await;
        response.and_then(Value::extract_error)
    }

    /// Like [`Self::round_trip`], for commands that the server runs in their order.
    pub(super) async fn pipeline(&self, pipeline: &Pipeline) -> Result<Vec<Value>, RedisError> {
        let mut commands = self.commands.clone();
        let responses = commands.send_packed_commands(pipeline, 0, pipeline.len());
        responses
            .await?
            .into_iter()
            .map(Value::extract_error)
            .collect()
    }
}

/// Returns whether `EVALSHA` failed because the server has not cached the script.
fn is_missing(result: &Result<Value, RedisError>) -> bool {
    matches!(result, Err(error) if error.kind() == ErrorKind::Server(ServerErrorKind::NoScript))
}

/// Returns whether a command failed because the ACL forbids it, or because it was renamed or
/// disabled.
pub(super) fn is_forbidden(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Server(ServerErrorKind::NoPerm) || unknown_command(error).is_some()
}

/// Parses the response to `INFO`, which is a bulk string in RESP2 and a verbatim string in RESP3.
pub(super) fn parse_info(info: &Value) -> ServerInfo {
    match info {
        Value::BulkString(text) => ServerInfo::parse(&String::from_utf8_lossy(text)),
        Value::VerbatimString { text, .. } => ServerInfo::parse(text),
        _ => ServerInfo::default(),
    }
}
