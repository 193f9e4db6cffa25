//! The bank's store, which is either Postgres or a SQLite file that the replicas on one machine
//! share. Both run the same [`statements`].
//!
//! A read and the write that depends on it are separate calls, so other writers can interfere
//! between them unless [`Transaction::lock`] is used. Each write is a single transaction that
//! checks the fence, stores the new balance, adds the ledger entry and updates the [`results`].
//!
//! All times in the store are wall-clock milliseconds, and are used only for display.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::clock;

mod error;
mod monitoring;
pub(crate) mod pool;
pub(crate) mod postgres;
mod results;
mod rows;
mod sqlite;
mod statements;
mod transaction;

pub use error::StoreError;
pub use monitoring::MonitoringStore;
use pool::{ConnectionPool, DatabaseDriver};
pub use results::{
    AccountSums, DeductionSums, HISTORY_MS, MIXED_LOCKS, ModeResult, RecentLoss, StoreSummary,
};
pub use rows::{
    Account, AccountTotals, DEFAULT_AMOUNT, DEFAULT_BALANCE, DEFAULT_USER_ID, FencingToken, Order,
    RowId, RowSnapshot,
};
use sqlite::SqliteDriver;
pub use transaction::{RowChanges, Transaction, WriteContext};

/// How long a statement may wait for a connection or for another transaction.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of read-only connections. They have their own pool, so that health probes succeed
/// even while all writers are blocked.
const READER_POOL_SIZE: usize = 4;

/// Options for a Postgres store, in addition to its URL.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// The schema that contains the tables. It is created if it is missing.
    pub schema: String,
    /// A file with trusted CA certificates. If `None`, the system's certificates are used.
    pub ca_file: Option<PathBuf>,
}

/// An open store. Its methods are cancel safe: an unfinished transaction is rolled back.
pub struct BankStore {
    /// The replicas' reports and the timeline's samples.
    pub monitoring: MonitoringStore,
    readers: ConnectionPool,
    writers: ConnectionPool,
}

impl BankStore {
    /// Opens the store at `url` (`postgres://…`, `sqlite:PATH` or a path), and creates missing
    /// tables.
    pub async fn open(url: &str, options: &StoreOptions) -> Result<Self, StoreError> {
        let path = url.strip_prefix("sqlite:").unwrap_or(url);
        let (database, monitoring): (Arc<dyn DatabaseDriver>, Arc<dyn DatabaseDriver>) =
            match url.split_once("://") {
                Some(("postgres" | "postgresql", _)) => {
                    let server = Arc::new(postgres::PostgresDriver::new(url, options)?);
                    (server.clone(), server)
                }
                None if !path.is_empty() => (
                    Arc::new(SqliteDriver::Accounts(path.into())),
                    Arc::new(SqliteDriver::Monitoring(path.into())),
                ),
                _ => return Err(StoreError::InvalidUrl),
            };

        let writers = ConnectionPool::new(database.clone(), database.dialect().writer_pool_size);
        writers.set_up(statements::CREATE_TABLES).await?;
        let monitoring = ConnectionPool::new(monitoring, 1);
        monitoring
            .set_up(statements::CREATE_MONITORING_TABLES)
            .await?;

        Ok(Self {
            monitoring: MonitoringStore(monitoring),
            readers: ConnectionPool::new(database, READER_POOL_SIZE),
            writers,
        })
    }

    /// Opens an account with the given balance, or resets an existing one. A reset does not lower
    /// the fence.
    pub async fn open_account(&self, user_id: &str, balance: i64) -> Result<Account, StoreError> {
        self.begin().await?.open_account(user_id, balance).await
    }

    /// Creates an order. Returns `false` if one with this id already exists.
    pub async fn create_order(&self, order: &Order) -> Result<bool, StoreError> {
        let values = json!([
            order.id,
            order.user_id,
            order.amount,
            order.last_token,
            order.caller_token
        ]);
        let created = self.write(statements::CREATE_ORDER, values).await?;
        Ok(!created.is_empty())
    }

    /// Creates any of `rows` that do not exist yet, with default values.
    pub async fn create_missing(&self, rows: &[RowId]) -> Result<(), StoreError> {
        let found = self.read(rows).await?;
        for row in rows {
            match row {
                RowId::Account(user_id) if found.account.is_none() => {
                    let values = json!([user_id, DEFAULT_BALANCE, clock::wall_ms()]);
                    self.write(statements::ADD_ACCOUNT, values).await?;
                }
                RowId::Order(id) if found.order.is_none() => {
                    self.create_order(&Order::new(id)).await?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads rows without locking them.
    pub async fn read(&self, rows: &[RowId]) -> Result<RowSnapshot, StoreError> {
        let connection = self.readers.acquire().await?;
        let lock_clause = "";
        let snapshot = RowSnapshot::read(&connection, rows, lock_clause).await?;
        connection.return_to_pool();
        Ok(snapshot)
    }

    /// Raises a row's fence to `token`. Call this before reading the row.
    ///
    /// From then on, a write with a lower token is refused, even though nothing has been written
    /// with this token yet. Without this step, a late write could land between a newer holder's
    /// read and write, and be overwritten.
    pub async fn raise_fence(&self, row: &RowId, token: FencingToken) -> Result<(), StoreError> {
        let (table, key, id) = row.location();
        let (column, token) = token.column_and_value();
        let sql = format!("UPDATE {table} SET {column} = $2 WHERE {key} = $1 AND {column} < $2");
        self.write(&sql, json!([id, token])).await.map(drop)
    }

    /// Issues a token that is higher than all earlier tokens of an existing row, and raises the
    /// fence to it. This is for writers that have no lock to get a token from.
    pub async fn issue_token(&self, row: &RowId) -> Result<FencingToken, StoreError> {
        let (table, key, id) = row.location();
        let sql = format!(
            "UPDATE {table} SET last_token = last_token + 1 WHERE {key} = $1 RETURNING last_token"
        );

        let updated = self.write(&sql, json!([id])).await?.pop();
        let token = updated.and_then(|row| row["last_token"].as_i64());
        token
            .map(FencingToken::Own)
            .ok_or(StoreError::ConcurrentChange)
    }

    /// Starts a transaction. In SQLite, it blocks all other writers of the file.
    pub async fn begin(&self) -> Result<Transaction<'_>, StoreError> {
        Transaction::begin(self.writers.acquire().await?).await
    }

    /// Returns the sums over all accounts.
    pub async fn totals(&self) -> Result<AccountTotals, StoreError> {
        let mut sums = self.select(statements::SELECT_TOTALS, json!([])).await?;
        Ok(sums.pop().unwrap_or_default())
    }

    /// Returns up to `limit` accounts, the sums over the others, the lock modes' results and the
    /// recent losses.
    pub async fn summary(&self, limit: usize) -> Result<StoreSummary, StoreError> {
        let connection = self.readers.acquire().await?;
        let summary = StoreSummary::read(&connection, limit).await?;
        connection.return_to_pool();
        Ok(summary)
    }

    /// Runs a read-only statement. `values` is an array of the values for `$1`, `$2`, and so on.
    pub async fn select<T: DeserializeOwned>(
        &self,
        sql: &str,
        values: Value,
    ) -> Result<Vec<T>, StoreError> {
        self.readers.query(sql, values).await
    }

    async fn write(&self, sql: &str, values: Value) -> Result<Vec<Value>, StoreError> {
        self.writers.query(sql, values).await
    }
}
