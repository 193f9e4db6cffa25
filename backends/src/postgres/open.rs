//! Dials a connection: connects to the primary, checks the server, and sets up the session.

use std::{
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pawl_kit::secrets::Fingerprint;
use pawl_lock::BackendError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    clock::ServerClock,
    cluster,
    common::Common,
    connect::{self, Connected},
    connection::{Connection, Session},
    errors::Failure,
    probe, schema,
};
use crate::connection::{manager, manager::Dialer};

/// The bounds on how long a dial may take. The timeout is the shortest ttl, clamped to this range.
/// The upper bound applies while the schema may still have to be created.
const START_LIMIT: RangeInclusive<Duration> = Duration::from_secs(3)..=Duration::from_secs(15);

/// Maintains one connection to the primary, and replaces it when it breaks or stops responding.
pub(super) type Link = manager::ConnectionManager<Dialler>;

/// Opens the connections of one [`SessionManager`].
pub(super) struct Dialler {
    pub(super) common: Arc<Common>,
    /// Whether these connections `LISTEN` for the sidecar's notifications.
    pub(super) listens: bool,
}

impl Dialer for Dialler {
    type Connection = Session;

    fn files(&self) -> Option<Fingerprint> {
        (self.common.config.files)()
    }

    async fn dial(&self, _: usize, closed: &CancellationToken) -> Result<Session, BackendError> {
        let common = &self.common;
        let dial_timeout = if common.has_schema.load(Ordering::Relaxed) {
            common
                .shortest_ttl()
                .clamp(*START_LIMIT.start(), *START_LIMIT.end())
        } else {
            *START_LIMIT.end()
        };

        let opened = timeout(dial_timeout, self.open(closed)).await;
        let session = opened.map_err(|_| common.fail(Failure::Slow))??;
        Ok(session.begin())
    }

    async fn probe(connection: &Connection) -> bool {
        connection.query("SELECT").await.is_ok()
    }
}

impl Dialler {
    async fn open(&self, closed: &CancellationToken) -> Result<Session, BackendError> {
        let setup = async {
            let raw = cluster::connect(&self.common).await?;
            self.prepare(raw, closed).await
        };
        let session = setup.await.map_err(|error| self.common.fail(error))?;

        let recovery_pause_ms = session
            .allow_ttl()
            .await
            .map_err(|error| self.common.fail(error))?;
        if recovery_pause_ms > 0 {
            tracing::warn!(
                server = %self.common.config.endpoint,
                quiet_for_ms = recovery_pause_ms,
                "postgres recovered from a crash, or was promoted or restored: no lock is granted \
                 until all locks that it may have lost have expired"
            );
        }

        Ok(session)
    }

    /// Checks the server, applies the session settings, and creates the schema if it is missing.
    ///
    /// This takes as few round trips as possible, because leases may be waiting for the connection.
    async fn prepare(
        &self,
        raw: Connected,
        closed: &CancellationToken,
    ) -> Result<Session, Failure> {
        let common = &self.common;
        let config = &common.config;
        let client = &raw.client;

        let handshake_pid = probe::greeted_as(&client.cancel_token()).await?;
        let sql = probe::facts_sql(&config.schema);
        let server = probe::read_facts(&client.query_typed(&sql, &[]).await?)?;
        let server_clock = ServerClock::new(config.clock.clone(), server.server_us);
        let is_pooled = handshake_pid != server.process;

        let findings = probe::findings(&server, is_pooled, config.mode);
        if let Some(finding) = findings.into_iter().find(|finding| finding.is_fatal) {
            return Err(Failure::Unsafe(finding));
        }
        if server.is_read_only {
            return Err(Failure::ReadOnly);
        }

        if !is_pooled {
            let mut settings = connect::settings(server.version, common);
            if self.listens {
                // The channel name is generated, and contains nothing that needs escaping.
                settings += &[" LISTEN \"", &common.channel, "\";"].concat();
            }
            client.batch_execute(&settings).await?;
        }

        let was_used = common.has_schema.load(Ordering::Relaxed);
        if !(server.has_tables && was_used) {
            schema::ensure(client, &config.schema, server.has_tables, was_used).await?;
            common.has_schema.store(true, Ordering::Relaxed);
        }

        let common = Arc::clone(common);
        Ok(Session::new(
            common,
            raw,
            closed,
            is_pooled,
            server.max_locks,
            server_clock,
        ))
    }
}
