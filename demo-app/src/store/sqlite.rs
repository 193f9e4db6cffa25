//! The driver for a SQLite file that several replicas on one machine share. Statements run on
//! tokio's blocking threads.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rusqlite::types::{Value as SqlValue, ValueRef};
use rusqlite::{ErrorCode, params_from_iter};
use serde_json::Value;

use super::pool::{DatabaseConnection, DatabaseDriver, SqlDialect};
use super::{BUSY_TIMEOUT, StoreError};

/// Connects to one of the two files of the store whose accounts are at the given path.
#[derive(Clone)]
pub(super) enum SqliteDriver {
    /// The file at that path.
    Accounts(PathBuf),
    /// The file `PATH-monitoring`. Its connections can also read the accounts' tables.
    Monitoring(PathBuf),
}

struct SqliteConnection(Arc<Mutex<rusqlite::Connection>>);

#[async_trait]
impl DatabaseDriver for SqliteDriver {
    fn dialect(&self) -> SqlDialect {
        SqlDialect {
            // SQLite has a single lock for the whole file instead of row locks.
            begin_statement: "BEGIN IMMEDIATE",
            begin_snapshot_statement: "BEGIN",
            lock_clause: "",
            // With one connection, the writers of a replica queue in order instead of polling for
            // the file lock.
            writer_pool_size: 1,
        }
    }

    fn setup_batches(&self, create_tables: &str) -> Vec<String> {
        match self {
            Self::Accounts(_) => vec![format!("BEGIN IMMEDIATE; {create_tables}; COMMIT")],
            // `BEGIN IMMEDIATE` would lock the attached file too.
            Self::Monitoring(_) => vec![create_tables.to_owned()],
        }
    }

    async fn connect(&self) -> Result<Box<dyn DatabaseConnection>, StoreError> {
        let driver = self.clone();
        let connection = run_blocking(move || match driver {
            Self::Accounts(path) => open_file(&path),
            Self::Monitoring(path) => open_monitoring_file(&path),
        });

        Ok(Box::new(SqliteConnection(Arc::new(
            connection.await?.into(),
        ))))
    }
}

#[async_trait]
impl DatabaseConnection for SqliteConnection {
    async fn execute_batch(&self, sql: &str) -> Result<(), StoreError> {
        let connection = self.0.clone();
        let sql = sql.to_owned();
        run_blocking(move || Ok(connection.lock().execute_batch(&sql)?)).await
    }

    async fn query(&self, sql: &str, values: Vec<Value>) -> Result<Vec<Value>, StoreError> {
        let connection = self.0.clone();
        // SQLite treats `$2` as a named parameter. Its syntax for the second positional one is
        // `?2`.
        let sql = sql.replace('$', "?");
        let values = values.into_iter().map(|value| match value {
            Value::String(text) => SqlValue::Text(text),
            other => other.as_i64().into(),
        });

        run_blocking(move || {
            let connection = connection.lock();
            let mut statement = connection.prepare_cached(&sql)?;
            let rows = statement.query_map(params_from_iter(values), row_to_json)?;
            Ok(rows.collect::<Result<_, _>>()?)
        })
        .await
    }

    fn is_closed(&self) -> bool {
        false
    }
}

fn open_file(path: &Path) -> Result<rusqlite::Connection, StoreError> {
    let mut connection = rusqlite::Connection::open(path)?;
    connection.busy_handler(Some(wait_while_busy))?;

    // With these settings, a power failure may lose the latest commits, but a process crash does
    // not. That is good enough for a demo.
    let settings = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL";
    // Switching to WAL needs exclusive access to the file, and SQLite does not call the busy
    // handler for it, so retry here.
    let mut tries = 0;
    loop {
        match connection.execute_batch(settings).map_err(StoreError::from) {
            Err(StoreError::Busy) if wait_while_busy(tries) => tries += 1,
            result => return result.map(|()| connection),
        }
    }
}

/// Opens the monitoring file, and attaches the accounts' file. SQLite looks for a table in that
/// order, and a statement locks only the file that it writes.
fn open_monitoring_file(accounts: &Path) -> Result<rusqlite::Connection, StoreError> {
    // SQLite resolves symbolic links, so replicas that share one file also share the other.
    let accounts = open_file(accounts)?;
    let path = accounts.path().filter(|path| !path.is_empty());
    let path = path.ok_or(StoreError::InvalidUrl)?;

    let connection = open_file(Path::new(&format!("{path}-monitoring")))?;
    connection.execute("ATTACH DATABASE ?1 AS bank", [path])?;
    Ok(connection)
}

/// Converts a row to a JSON object with one field per column.
fn row_to_json(row: &rusqlite::Row<'_>) -> rusqlite::Result<Value> {
    let field = |(index, name)| {
        let value: Value = match row.get_ref(index)? {
            ValueRef::Integer(number) => number.into(),
            ValueRef::Real(number) => number.into(),
            _ => row.get::<_, Option<String>>(index)?.into(),
        };
        Ok((name, value))
    };
    let names = row.as_ref().column_names();
    names.into_iter().enumerate().map(field).collect()
}

async fn run_blocking<T: Send + 'static>(
    job: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let joined = tokio::task::spawn_blocking(job).await;
    joined.map_err(|error| StoreError::Failed(format!("SQLite: {error}")))?
}

/// The busy handler: sleeps for a few milliseconds with jitter, and returns whether to try again.
///
/// SQLite's default handler backs off to 100 ms, which would let replicas that have only just
/// started waiting starve one that has waited for a long time.
fn wait_while_busy(tries: i32) -> bool {
    let mean_sleep = Duration::from_millis(5);
    std::thread::sleep(mean_sleep.mul_f64(rand::random_range(0.4..1.6)));
    mean_sleep.saturating_mul(tries.unsigned_abs()) < BUSY_TIMEOUT
}

impl From<rusqlite::Error> for StoreError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Self::Busy,
            _ => Self::Failed(format!("SQLite: {error}")),
        }
    }
}
