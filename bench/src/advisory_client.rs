//! The reference client for Postgres: advisory locks taken on one connection, with the statements
//! that an application would write itself.

use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, Statement};

use crate::Error;

/// A Postgres connection with prepared statements to acquire and release advisory locks.
#[derive(Debug)]
pub(crate) struct AdvisoryLockClient {
    client: Client,
    acquire: Statement,
    release: Statement,
    _driver: JoinSet<()>,
}

impl AdvisoryLockClient {
    /// Connects, creates the sequence for fencing tokens, and prepares the statements.
    pub(crate) async fn open(url: &str) -> Result<Self, Error> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            // A connection error is also reported to the pending statement.
            let _ = connection.await;
        });

        let create = "CREATE SEQUENCE IF NOT EXISTS by_hand";
        let acquire = "SELECT CASE WHEN pg_try_advisory_lock(hashtextextended($1, 0)) THEN nextval('by_hand') END";
        let release = "SELECT pg_advisory_unlock(hashtextextended($1, 0))";
        client.batch_execute(create).await?;

        Ok(Self {
            acquire: client.prepare(acquire).await?,
            release: client.prepare(release).await?,
            client,
            _driver: driver,
        })
    }

    /// Acquires and releases the lock `key`.
    pub(crate) async fn cycle(&self, key: &str) -> Result<(), Error> {
        let granted = self.client.query_one(&self.acquire, &[&key]).await?;
        let _token: i64 = granted
            .try_get(0)
            .map_err(|_| "the lock is held by another owner")?;
        self.release(key).await
    }

    /// Acquires the lock `key`, waiting for it if necessary.
    pub(crate) async fn wait_for_lock(&self, key: &str) -> Result<(), Error> {
        let wait = "SELECT pg_advisory_lock(hashtextextended($1, 0))";
        self.client.query_one(wait, &[&key]).await?;
        Ok(())
    }

    /// Releases the lock `key`. Fails if this connection does not hold it.
    pub(crate) async fn release(&self, key: &str) -> Result<(), Error> {
        let released = self.client.query_one(&self.release, &[&key]).await?;
        if released.try_get::<_, bool>(0)? {
            Ok(())
        } else {
            Err("the lock was lost".into())
        }
    }
}
