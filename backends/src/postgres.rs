//! The backend `postgres`, in two modes with the same tables and functions.
//!
//! # Holds
//! **A hold is a row, in both modes.** It lasts until its sidecar releases it or the server's clock reaches its end, whatever
//! happens to the session that requested it. Any session of the same sidecar can renew and release it. One heartbeat row extends all
//! exclusive holds of a sidecar ([`renewals`]).
//!
//! The modes differ in two things:
//! * **Advisory** commits asynchronously (see Epochs), and its session shows the holds in `pg_locks` ([`advisory`]).
//! * **Row** commits durably. It needs no session, so it works through a transaction pooler.
//!
//! # Invariants
//! * Every call is one statement, and so one transaction and one round trip. It locks the key's row first, which serializes the
//!   calls of a key, and then reads the clock.
//! * A statement for several keys ([`holds`], [`renewals`]) waits for no locked row, and locks no row that it does not change. So a slow
//!   call delays only its own key.
//! * No call waits at the server for a locked row for longer than a sixteenth of the shortest ttl, because the calls behind it on its
//!   connection wait too. Renewals do not wait there at all.
//! * A hold ends when it expires by the server's clock. The holder's deadline is earlier, unless the server's clock is stepped
//!   forward by more than the rest of the ttl.
//! * No call shortens a hold.
//! * An acquire carries the latest instant at which it may be granted. An abandonment leaves a tombstone until later than that. So
//!   an abandoned attempt is settled at once, whichever connection its calls use.
//!
//! # Epochs
//! A server that crashed, a standby that was promoted, and restored tables may lack grants. Then nothing is granted until every hold
//! that can have been lost has expired: see `schema/epochs.sql`. A clean restart causes no such pause.
//!
//! # Must not depend on
//! A `LockPolicy`; session state in mode Row.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    pin::Pin,
    sync::Arc,
};

use async_trait::async_trait;
use pawl_lock::{
    Backend, BackendError, FencingToken, Key, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        ErrorCategory, EventHandler, FenceResult, Finding, KeyInspection, Mark, NewMark,
        ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    },
};
use tokio::sync::Notify;

use common::Common;
use errors::Failure;
use holds::Holds;
use open::{Dialler, Link};
use renewals::Renewals;

pub use config::{
    Credentials, CredentialsSource, InvalidSchemaName, PostgresConfig, PostgresMode, SchemaName,
    SourceError, TlsSource, read_value,
};
pub use endpoint::{Endpoint, InvalidEndpoint};
pub use schema::{grants_sql, schema_sql};

mod advisory;
mod calls;
mod clock;
mod cluster;
mod common;
mod config;
mod connect;
mod connection;
mod endpoint;
mod errors;
mod held;
mod history;
mod holds;
mod key;
mod open;
mod probe;
mod renewals;
mod schema;
mod upkeep;

/// The number of connections in mode Row. With one, each call would wait for the commits of all earlier ones.
const ROW_CONNECTIONS: usize = 2;

/// The backend for one scope. Dropping it closes its connections.
pub struct Postgres {
    common: Arc<Common>,
    /// The acquires and releases over each connection.
    holds: Vec<Holds>,
    renewals: Renewals,
    max_ttl_raised: Notify,
}

impl Postgres {
    /// Creates a backend that connects at its first call.
    pub fn new(config: PostgresConfig) -> Self {
        let connections = match config.mode {
            PostgresMode::Advisory => 1,
            PostgresMode::Row => ROW_CONNECTIONS,
        };
        let common = Arc::new(Common::new(config));
        let holds = (0..connections).map(|index| {
            let dialler = Dialler {
                common: Arc::clone(&common),
                listens: index == 0,
            };
            Holds::new(Link::to(dialler, Arc::clone(&common.patience)))
        });
        let holds: Vec<_> = holds.collect();
        Self {
            renewals: Renewals::new(holds[0].link.clone()),
            holds,
            max_ttl_raised: Notify::new(),
            common,
        }
    }

    /// The connection for notifications, renewals and background work.
    fn first(&self) -> &Link {
        &self.holds[0].link
    }

    /// The connection for a key. It is always the same one, so that its acquires and releases arrive in order.
    fn holds(&self, key: &Key) -> &Holds {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        &self.holds[usize::from(hash.to_le_bytes()[0]) % self.holds.len()]
    }
}

#[async_trait]
impl Backend for Postgres {
    fn profile(&self) -> BackendProfile {
        BackendProfile::POSTGRES
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.holds(&request.key).acquire(request).await
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.renewals.renew(request).await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        self.holds(&request.key).release(request).await
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.holds(&request.key).abandon(request).await?;
        Ok(AbandonResponse::Settled)
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        let link = &self.holds(key).link;
        let asked = link.call(|connection| async move { connection.inspect(key).await });
        Ok(asked.await?.response)
    }

    async fn fence(&self, key: &Key, token: FencingToken) -> Result<FenceResult, BackendError> {
        let link = &self.holds(key).link;
        let asked = link.call(|connection| async move { connection.fence(key, token).await });
        Ok(asked.await?.response)
    }

    async fn mark(&self, key: &Key, new: Option<NewMark>) -> Result<Option<Mark>, BackendError> {
        let link = &self.holds(key).link;
        let asked = link.call(|connection| async move { connection.mark(key, new).await });
        Ok(asked.await?.response)
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        let common = &self.common;
        let connection = match self.first().connection().await {
            Err(error) if error.category() == ErrorCategory::Unsafe => {
                let reason = error.reason().ok_or_else(|| error.clone())?;
                let message = error.to_string();
                return Ok(vec![Finding {
                    reason,
                    is_fatal: true,
                    message,
                }]);
            }
            connection => connection?,
        };
        let rows = connection
            .query(&probe::facts_sql(&common.config.schema))
            .await?;
        let facts = probe::read_facts(&rows).map_err(|failure| common.fail(failure))?;
        if facts.is_read_only || !facts.has_tables {
            // The next connection finds the primary, or creates the tables.
            connection.discard();
            let why = if facts.has_tables {
                Failure::ReadOnly
            } else {
                Failure::Gone
            };
            return Err(common.fail(why));
        }
        let mut findings = probe::findings(&facts, connection.is_pooled, common.config.mode);
        let connections = self.holds.iter().filter_map(|holds| holds.link.current());
        let connections: Vec<_> = connections.collect();
        findings.extend(cluster::check(common, &connections).await);
        Ok(findings)
    }

    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        if self.common.set_times(ttl, max_ttl) {
            self.max_ttl_raised.notify_one();
        }
    }

    fn disconnect(&self) -> bool {
        self.holds.iter().for_each(|holds| holds.link.disconnect());
        true
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move { self.keep_up(events).await })
    }
}
