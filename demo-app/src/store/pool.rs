//! The interface of a database driver, and a small pool of its connections, each lent to one caller at a time.
//!
//! Values and rows are JSON, so that serde maps the rows of both drivers to types.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{BUSY_LIMIT, StoreError};

/// The differences between the databases.
pub(super) struct Dialect {
    /// The statement that starts a transaction that writes.
    pub(super) begin: &'static str,
    /// The end of a `SELECT` that locks its rows.
    pub(super) lock: &'static str,
    /// The number of connections that write.
    pub(super) writers: usize,
}

#[async_trait]
pub(super) trait Database: Send + Sync {
    fn dialect(&self) -> Dialect;
    /// The batches that run `tables` while no other replica does.
    fn setup(&self, tables: &str) -> Vec<String>;
    async fn connect(&self) -> Result<Box<dyn Connection>, StoreError>;
}

/// An open connection. Dropping it closes it, and the database rolls back.
#[async_trait]
pub(super) trait Connection: Send + Sync {
    /// Runs statements without values and results.
    async fn batch(&self, sql: &str) -> Result<(), StoreError>;
    /// Runs one statement with texts, integers or nulls for `$1`, `$2`, …, and returns an object for each row.
    async fn query(&self, sql: &str, values: Vec<Value>) -> Result<Vec<Value>, StoreError>;
    fn is_closed(&self) -> bool;
}

pub(super) struct Pool {
    database: Arc<dyn Database>,
    idle: Mutex<Vec<Box<dyn Connection>>>,
    permits: Semaphore,
}

/// A borrowed connection. Only [`Lent::give_back`] returns it to the pool, so that no transaction continues in another
/// request after an error or a cancellation.
pub(super) struct Lent<'a> {
    connection: Box<dyn Connection>,
    pool: &'a Pool,
    _permit: SemaphorePermit<'a>,
}

impl Pool {
    pub(super) fn new(database: Arc<dyn Database>, size: usize) -> Self {
        Self {
            database,
            idle: Mutex::default(),
            permits: Semaphore::new(size),
        }
    }

    /// Waits for a connection, first come, first served.
    pub(super) async fn take(&self) -> Result<Lent<'_>, StoreError> {
        let Ok(Ok(permit)) = tokio::time::timeout(BUSY_LIMIT, self.permits.acquire()).await else {
            return Err(StoreError::Busy);
        };
        let idle = std::iter::from_fn(|| self.idle.lock().pop()).find(|idle| !idle.is_closed());
        Ok(Lent {
            connection: match idle {
                Some(connection) => connection,
                None => self.database.connect().await?,
            },
            pool: self,
            _permit: permit,
        })
    }

    /// Runs one statement in its own transaction.
    pub(super) async fn query<T: DeserializeOwned>(
        &self,
        sql: &str,
        values: Value,
    ) -> Result<Vec<T>, StoreError> {
        let connection = self.take().await?;
        let rows = connection.query(sql, values).await?;
        connection.give_back();
        Ok(rows)
    }
}

impl Lent<'_> {
    pub(super) fn dialect(&self) -> Dialect {
        self.pool.database.dialect()
    }

    pub(super) async fn batch(&self, sql: &str) -> Result<(), StoreError> {
        self.connection.batch(sql).await
    }

    /// Runs a statement. `values` is an array.
    pub(super) async fn query<T: DeserializeOwned>(
        &self,
        sql: &str,
        values: Value,
    ) -> Result<Vec<T>, StoreError> {
        let rows = self.connection.query(sql, serde_json::from_value(values)?);
        Ok(serde_json::from_value(rows.await?.into())?)
    }

    pub(super) fn give_back(self) {
        self.pool.idle.lock().push(self.connection);
    }
}
