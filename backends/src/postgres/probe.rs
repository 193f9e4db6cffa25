//! Checks the server's settings, and detects whether there is a pooler in front of it.
//!
//! # How a pooler is detected
//! During the handshake, a server sends its process id for use in cancel requests
//! (`BackendKeyData`). A pooler sends a made-up id instead, because it does not yet know which
//! server connection it will use. That id therefore equals `pg_backend_pid()` if and only if there
//! is no pooler. This test needs only one connection, and works even if the pool has a single
//! server connection. The driver only exposes the id through the cancel request that it writes, so
//! [`handshake_pid`] captures such a request.
//!
//! Poolers in session mode are detected too. Advisory mode refuses them as well, because the
//! server's TCP keepalive would monitor the pooler instead of the sidecar.

use std::{
    future::{Ready, ready},
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll},
};

use pawl_lock::backend::{Finding, status_reasons};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::{
    CancelToken, Client,
    tls::{ChannelBinding, TlsConnect, TlsStream},
};

use super::{
    clock::ServerClock,
    config::{PostgresConfig, PostgresMode},
    errors::{ISOLATION_UNSAFE_MESSAGE, PostgresError},
    query::{DEFAULT_LOCK_TIMEOUT, TextRow, query},
    trust,
};
use crate::Access;

/// The oldest supported server version, in the format of `server_version_num`.
const MIN_SERVER_VERSION: i64 = 120_000;
/// The length of a cancel request, in bytes.
const CANCEL_REQUEST_LEN: usize = 16;
/// The bytes of a cancel request that contain the process id.
const CANCEL_REQUEST_PID: Range<usize> = 8..12;

/// The server's state and settings. They are read for each new connection and each health check.
#[derive(Clone, Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are the server's settings"
)]
pub(super) struct PostgresServerInfo {
    pub(super) version: i64,
    /// The id of the server process that ran the query.
    backend_pid: i64,
    /// The server's clock, in microseconds since the Unix epoch.
    server_us: i64,
    /// When the server started, in the same unit. This tells two servers apart.
    pub(super) started_us: i64,
    pub(super) is_read_only: bool,
    pub(super) has_tables: bool,
    /// The setting `max_locks_per_transaction`, which is one session's share of the lock table.
    pub(super) max_locks: usize,
    has_fsync: bool,
    has_full_page_writes: bool,
    has_synchronous_standby: bool,
    standby_count: i64,
    /// Whether the session's transactions have a stricter level than read committed.
    has_strict_isolation: bool,
}

impl PostgresServerInfo {
    /// Returns whether the server has standbys, and its commits wait for none of them.
    pub(super) const fn replicates_asynchronously(&self) -> bool {
        self.standby_count > 0 && !self.has_synchronous_standby
    }

    /// Returns whether durable commits wait for a standby, and none is connected.
    pub(super) const fn lacks_synchronous_standby(&self) -> bool {
        self.standby_count == 0 && self.has_synchronous_standby
    }
}

/// What a new connection has found out about a server that it may use.
pub(super) struct AcceptedServer {
    pub(super) server: PostgresServerInfo,
    pub(super) server_clock: ServerClock,
    pub(super) is_pooled: bool,
}

/// Checks everything for which a new connection refuses its server or the schema. This changes
/// nothing, and runs no code of the schema.
pub(super) async fn accept_server(
    client: &Client,
    config: &PostgresConfig,
) -> Result<AcceptedServer, PostgresError> {
    let handshake_pid = handshake_pid(&client.cancel_token()).await?;
    let server = parse_server_info(&query(client, &server_info_sql(config)).await?)?;
    let server_clock = ServerClock::new(config.clock.clone(), server.server_us);
    let is_pooled = handshake_pid != server.backend_pid;

    let findings = collect_findings(&server, is_pooled, config.mode, config.participant.access);
    if let Some(finding) = findings.into_iter().find(|finding| finding.is_fatal) {
        return Err(PostgresError::Unsafe(finding));
    }
    if server.is_read_only {
        return Err(PostgresError::ReadOnly);
    }
    if server.has_tables {
        trust::check(client, config, DEFAULT_LOCK_TIMEOUT).await?;
    }

    Ok(AcceptedServer {
        server,
        server_clock,
        is_pooled,
    })
}

/// Returns the expression for whether a server is too read-only to be used. A standby always is,
/// because it cannot read unlogged tables.
pub(super) fn is_read_only_sql(config: &PostgresConfig) -> &'static str {
    if config.participant.is_read_only() {
        "pg_is_in_recovery()"
    } else {
        "(pg_is_in_recovery() OR current_setting('transaction_read_only') = 'on')"
    }
}

/// Returns the query whose result [`parse_server_info`] parses.
pub(super) fn server_info_sql(config: &PostgresConfig) -> String {
    format!(
        "SELECT current_setting('server_version_num')::int8, pg_backend_pid()::int8, \
                (extract(epoch FROM clock_timestamp()) * 1000000)::int8, \
                {}, to_regclass('{}.origin') IS NOT NULL, \
                current_setting('fsync') = 'on', current_setting('full_page_writes') = 'on', \
                current_setting('synchronous_standby_names') <> '', \
                (SELECT count(*) FROM pg_stat_replication), current_setting('max_locks_per_transaction')::int8, \
                (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8, \
                current_setting('transaction_isolation') IN ('repeatable read', 'serializable')",
        is_read_only_sql(config),
        config.schema.quoted()
    )
}

pub(super) fn parse_server_info(rows: &[TextRow]) -> Result<PostgresServerInfo, PostgresError> {
    let row = rows
        .first()
        .ok_or(PostgresError::Protocol("missing server information"))?;
    Ok(PostgresServerInfo {
        version: row.get(0)?,
        backend_pid: row.get(1)?,
        server_us: row.get(2)?,
        is_read_only: row.is_true(3)?,
        has_tables: row.is_true(4)?,
        has_fsync: row.is_true(5)?,
        has_full_page_writes: row.is_true(6)?,
        has_synchronous_standby: row.is_true(7)?,
        standby_count: row.get(8)?,
        max_locks: row.get(9)?,
        started_us: row.get(10)?,
        has_strict_isolation: row.is_true(11)?,
    })
}

/// Returns a finding for each property of the server that is unsupported or weakens its guarantees.
pub(super) fn collect_findings(
    server: &PostgresServerInfo,
    is_pooled: bool,
    mode: PostgresMode,
    access: Access,
) -> Vec<Finding> {
    let mut findings = Vec::new();

    if server.version < MIN_SERVER_VERSION {
        findings.push(Finding::fatal(
            status_reasons::VERSION_UNSUPPORTED,
            format!(
                "unsupported server version {}: Pawl requires Postgres 12 or later",
                server.version / 10_000
            ),
        ));
    }

    if is_pooled {
        findings.push(pooler_finding(mode, access));
    }

    // A direct session sets its own level. The schema refuses each such call too, but this keeps
    // the sidecar from installing or upgrading it.
    if is_pooled && server.has_strict_isolation {
        findings.push(Finding::fatal(
            status_reasons::ISOLATION_UNSAFE,
            ISOLATION_UNSAFE_MESSAGE,
        ));
    }

    if !server.has_fsync || !server.has_full_page_writes {
        findings.push(Finding::warning(
            status_reasons::DURABILITY_OFF,
            "fsync or full_page_writes is off, so an operating system crash can lose locks and \
             tokens: turn both on",
        ));
    }

    if server.replicates_asynchronously() {
        findings.push(Finding::warning(
            status_reasons::REPLICATION_ASYNCHRONOUS,
            "the server has standbys but synchronous_standby_names is empty, so a failover can \
             lose recent locks and tokens: configure a synchronous standby",
        ));
    }

    findings
}

/// Returns the finding for a detected pooler, which is only fatal for a backend that takes session
/// locks.
fn pooler_finding(mode: PostgresMode, access: Access) -> Finding {
    match mode {
        PostgresMode::Advisory if access != Access::Full => Finding::warning(
            status_reasons::POOLER_DETECTED,
            "detected a connection pooler (such as PgBouncer), behind which sidecars need mode: Row",
        ),
        PostgresMode::Advisory => Finding::fatal(
            status_reasons::POOLER_DETECTED,
            "detected a connection pooler (such as PgBouncer), which does not support session \
             locks: connect to the server directly, or use mode: Row with the pooler in \
             transaction mode",
        ),
        PostgresMode::Row => Finding::warning(
            status_reasons::POOLER_DETECTED,
            "detected a connection pooler, which does not forward notifications, so waiters fall \
             back to polling: connect to the server directly for faster wake-ups",
        ),
    }
}

/// Returns the process id that the server or pooler sent during the handshake.
async fn handshake_pid(token: &CancelToken) -> Result<i64, PostgresError> {
    let mut stream = CaptureStream(Vec::new());
    token.cancel_query_raw(&mut stream, PassthroughTls).await?;

    // A cancel request has four fields of four bytes each: length, request code, process id and
    // secret key. It is the last thing written, after any request for TLS.
    let CaptureStream(written) = stream;
    written
        .rchunks(CANCEL_REQUEST_LEN)
        .next()
        .and_then(|request| request.get(CANCEL_REQUEST_PID)?.try_into().ok())
        .map(|pid| i64::from(i32::from_be_bytes(pid)))
        .ok_or(PostgresError::Protocol(
            "cannot read the process ID from the cancel request",
        ))
}

/// A fake stream that captures everything written to it. Reads return `S`, with which a server
/// accepts a request for TLS.
struct CaptureStream(Vec<u8>);

impl AsyncRead for CaptureStream {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0 {
            buffer.put_slice(b"S");
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CaptureStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl TlsStream for &mut CaptureStream {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

/// A TLS connector that skips the handshake and encryption. This is safe because a
/// [`CaptureStream`] is not connected to anything.
struct PassthroughTls;

impl<'a> TlsConnect<&'a mut CaptureStream> for PassthroughTls {
    type Stream = &'a mut CaptureStream;
    type Error = io::Error;
    type Future = Ready<io::Result<&'a mut CaptureStream>>;

    fn connect(self, stream: &'a mut CaptureStream) -> Self::Future {
        ready(Ok(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECT: bool = false;
    const POOLED: bool = true;

    fn healthy_server() -> PostgresServerInfo {
        PostgresServerInfo {
            version: 150_000,
            backend_pid: 1,
            server_us: 1,
            started_us: 1,
            is_read_only: false,
            has_tables: true,
            max_locks: 64,
            has_fsync: true,
            has_full_page_writes: true,
            has_synchronous_standby: false,
            standby_count: 0,
            has_strict_isolation: false,
        }
    }

    /// Returns each finding as `(reason, is_fatal)`.
    fn reasons(
        server: &PostgresServerInfo,
        is_pooled: bool,
        mode: PostgresMode,
    ) -> Vec<(&'static str, bool)> {
        collect_findings(server, is_pooled, mode, Access::Full)
            .iter()
            .map(|finding| (finding.reason, finding.is_fatal))
            .collect()
    }

    #[test]
    fn a_healthy_server_has_no_findings() {
        assert_eq!(
            reasons(&healthy_server(), DIRECT, PostgresMode::Advisory),
            []
        );

        let mut replicated = healthy_server();
        replicated.standby_count = 1;
        replicated.has_synchronous_standby = true;
        assert_eq!(reasons(&replicated, DIRECT, PostgresMode::Row), []);
    }

    #[test]
    fn each_unsafe_setting_is_reported() {
        let mut old = healthy_server();
        old.version = 110_022;
        assert_eq!(
            reasons(&old, DIRECT, PostgresMode::Row),
            [("VersionUnsupported", true)]
        );

        let mut no_fsync = healthy_server();
        no_fsync.has_fsync = false;
        assert_eq!(
            reasons(&no_fsync, DIRECT, PostgresMode::Row),
            [("DurabilityOff", false)]
        );

        let mut no_full_page_writes = healthy_server();
        no_full_page_writes.has_full_page_writes = false;
        assert_eq!(
            reasons(&no_full_page_writes, DIRECT, PostgresMode::Row),
            [("DurabilityOff", false)]
        );

        let mut replicated = healthy_server();
        replicated.standby_count = 1;
        assert_eq!(
            reasons(&replicated, DIRECT, PostgresMode::Row),
            [("ReplicationAsynchronous", false)]
        );
    }

    #[test]
    fn a_pooler_is_only_fatal_in_advisory_mode() {
        assert_eq!(
            reasons(&healthy_server(), POOLED, PostgresMode::Advisory),
            [("PoolerDetected", true)]
        );
        assert_eq!(
            reasons(&healthy_server(), POOLED, PostgresMode::Row),
            [("PoolerDetected", false)]
        );
    }
}
