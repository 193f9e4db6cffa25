//! The interface that database drivers implement, and a small connection pool on top of it.
//!
//! Parameters and rows are passed as JSON, so that serde can map the rows of both drivers to Rust
//! types.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{BUSY_TIMEOUT, StoreError};

/// The ways in which SQLite and Postgres need different handling.
pub(crate) struct SqlDialect {
    /// The statement that starts a write transaction.
    pub(crate) begin_statement: &'static str,
    /// The statement that starts a transaction whose reads all see the same instant.
    pub(crate) begin_snapshot_statement: &'static str,
    /// The clause that makes a `SELECT` lock its rows.
    pub(crate) lock_clause: &'static str,
    /// The size of the connection pool for writes.
    pub(crate) writer_pool_size: usize,
}

/// Creates connections to one database.
#[async_trait]
pub(crate) trait DatabaseDriver: Send + Sync {
    fn dialect(&self) -> SqlDialect;

    /// Returns the SQL batches that run the statements in `create_tables`, such that replicas that
    /// start together do not conflict.
    fn setup_batches(&self, create_tables: &str) -> Vec<String>;

    async fn connect(&self) -> Result<Box<dyn DatabaseConnection>, StoreError>;
}

/// An open connection. Dropping it closes the connection, and the database rolls back any open
/// transaction.
#[async_trait]
pub(crate) trait DatabaseConnection: Send + Sync {
    /// Runs statements that take no parameters, and discards their results.
    async fn execute_batch(&self, sql: &str) -> Result<(), StoreError>;

    /// Runs one statement, and returns a JSON object for each row. `values` holds the strings,
    /// integers or nulls for `$1`, `$2`, and so on.
    async fn query(&self, sql: &str, values: Vec<Value>) -> Result<Vec<Value>, StoreError>;

    fn is_closed(&self) -> bool;
}

/// A bounded pool that opens connections on demand and lends each to one caller at a time.
pub(crate) struct ConnectionPool {
    database: Arc<dyn DatabaseDriver>,
    idle: Mutex<Vec<Box<dyn DatabaseConnection>>>,
    permits: Semaphore,
}

/// A connection that is borrowed from the pool. Dropping it closes the connection, so that a
/// transaction cannot leak into another request after an error or a cancellation. Call
/// [`PooledConnection::return_to_pool`] to have it reused.
pub(crate) struct PooledConnection<'a> {
    connection: Box<dyn DatabaseConnection>,
    pool: &'a ConnectionPool,
    _permit: SemaphorePermit<'a>,
}

impl ConnectionPool {
    pub(crate) fn new(database: Arc<dyn DatabaseDriver>, size: usize) -> Self {
        Self {
            database,
            idle: Mutex::default(),
            permits: Semaphore::new(size),
        }
    }

    /// Waits for a connection. Callers are served in FIFO order.
    pub(crate) async fn acquire(&self) -> Result<PooledConnection<'_>, StoreError> {
        let Ok(Ok(permit)) = tokio::time::timeout(BUSY_TIMEOUT, self.permits.acquire()).await
        else {
            return Err(StoreError::Busy);
        };

        let idle = std::iter::from_fn(|| self.idle.lock().pop()).find(|idle| !idle.is_closed());
        Ok(PooledConnection {
            connection: match idle {
                Some(connection) => connection,
                None => self.database.connect().await?,
            },
            pool: self,
            _permit: permit,
        })
    }

    /// Runs the statements that create missing tables. Other replicas may do so at the same time.
    pub(crate) async fn set_up(&self, create_tables: &str) -> Result<(), StoreError> {
        let connection = self.acquire().await?;
        for batch in self.database.setup_batches(create_tables) {
            connection.execute_batch(&batch).await?;
        }
        connection.return_to_pool();
        Ok(())
    }

    /// Runs one statement in its own transaction.
    pub(crate) async fn query<T: DeserializeOwned>(
        &self,
        sql: &str,
        values: Value,
    ) -> Result<Vec<T>, StoreError> {
        let connection = self.acquire().await?;
        let rows = connection.query(sql, values).await?;
        connection.return_to_pool();
        Ok(rows)
    }
}

impl PooledConnection<'_> {
    pub(crate) fn dialect(&self) -> SqlDialect {
        self.pool.database.dialect()
    }

    pub(crate) async fn execute_batch(&self, sql: &str) -> Result<(), StoreError> {
        self.connection.execute_batch(sql).await
    }

    /// Runs one statement and deserializes its rows. `values` is an array of the statement's
    /// parameters.
    pub(crate) async fn query<T: DeserializeOwned>(
        &self,
        sql: &str,
        values: Value,
    ) -> Result<Vec<T>, StoreError> {
        let rows = self.connection.query(sql, serde_json::from_value(values)?);
        Ok(serde_json::from_value(rows.await?.into())?)
    }

    pub(crate) fn return_to_pool(self) {
        self.pool.idle.lock().push(self.connection);
    }
}
