//! Opens a connection: connects to the primary, checks the server, and prepares the session.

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

/// How long a connection may take until it is ready: the ttl within these bounds, or the upper bound if the schema may have to be
/// created.
const START_LIMIT: RangeInclusive<Duration> = Duration::from_secs(3)..=Duration::from_secs(15);

pub(super) type Link = manager::ConnectionManager<Dialler>;

pub(super) struct Dialler {
    pub(super) common: Arc<Common>,
    /// Whether its connections receive the notifications.
    pub(super) listens: bool,
}

impl Dialer for Dialler {
    type Connection = Session;

    fn files(&self) -> Option<Fingerprint> {
        (self.common.config.files)()
    }

    async fn dial(&self, _: usize, left: &CancellationToken) -> Result<Session, BackendError> {
        let common = &self.common;
        let limit = if common.has_schema.load(Ordering::Relaxed) {
            common
                .shortest_ttl()
                .clamp(*START_LIMIT.start(), *START_LIMIT.end())
        } else {
            *START_LIMIT.end()
        };
        let opened = timeout(limit, self.open(left)).await;
        let session = opened.map_err(|_| common.fail(Failure::Slow))??;
        Ok(session.begin())
    }

    async fn probe(connection: &Connection) -> bool {
        connection.query("SELECT").await.is_ok()
    }
}

impl Dialler {
    async fn open(&self, left: &CancellationToken) -> Result<Session, BackendError> {
        let prepared = async {
            self.prepare(cluster::connect(&self.common).await?, left)
                .await
        };
        let session = prepared
            .await
            .map_err(|failure| self.common.fail(failure))?;
        let quiet_for_ms = session.allow_ttl().await;
        let quiet_for_ms = quiet_for_ms.map_err(|failure| self.common.fail(failure))?;
        if quiet_for_ms > 0 {
            tracing::warn!(
                server = %self.common.config.endpoint, quiet_for_ms,
                "postgres recovered from a crash, was promoted or restored: no lock is granted until all locks have expired that it may have lost"
            );
        }
        Ok(session)
    }

    /// Checks the server, applies the session's settings, and creates the schema if necessary. Takes few round trips, because leases may
    /// wait for the connection.
    async fn prepare(
        &self,
        connected: Connected,
        left: &CancellationToken,
    ) -> Result<Session, Failure> {
        let (common, client) = (&self.common, &connected.client);
        let config = &common.config;
        let greeted = probe::greeted_as(&client.cancel_token()).await?;
        let facts = probe::facts_sql(&config.schema);
        let facts = probe::read_facts(&client.query_typed(&facts, &[]).await?)?;
        let server_clock = ServerClock::new(config.clock.clone(), facts.server_us);
        let is_pooled = greeted != facts.process;
        let findings = probe::findings(&facts, is_pooled, config.mode);
        if let Some(finding) = findings.into_iter().find(|finding| finding.is_fatal) {
            return Err(Failure::Unsafe(finding));
        }
        if facts.is_read_only {
            return Err(Failure::ReadOnly);
        }
        if !is_pooled {
            let mut settings = connect::settings(facts.version, common);
            if self.listens {
                // The channel's name is made of letters and digits.
                settings += &[" LISTEN \"", &common.channel, "\";"].concat();
            }
            client.batch_execute(&settings).await?;
        }
        let was_used = common.has_schema.load(Ordering::Relaxed);
        if !(facts.has_tables && was_used) {
            schema::ensure(client, &config.schema, facts.has_tables, was_used).await?;
            common.has_schema.store(true, Ordering::Relaxed);
        }
        let common = Arc::clone(common);
        Ok(Session::new(
            common,
            connected,
            left,
            is_pooled,
            facts.max_locks,
            server_clock,
        ))
    }
}
