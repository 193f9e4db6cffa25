//! The driver for a SQLite file that several replicas on one machine share. Statements run on tokio's blocking threads.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rusqlite::types::{Value as Sql, ValueRef};
use rusqlite::{ErrorCode, params_from_iter};
use serde_json::Value;

use super::pool::{Connection, Database, Dialect};
use super::{BUSY_LIMIT, StoreError};

/// The path of a database.
pub(super) struct File(pub(super) PathBuf);

struct Handle(Arc<Mutex<rusqlite::Connection>>);

#[async_trait]
impl Database for File {
    fn dialect(&self) -> Dialect {
        Dialect {
            // SQLite has one lock for the whole file, not one for each row.
            begin: "BEGIN IMMEDIATE",
            lock: "",
            // So the writers of one replica queue in order, instead of polling that lock.
            writers: 1,
        }
    }

    fn setup(&self, tables: &str) -> Vec<String> {
        vec![format!("BEGIN IMMEDIATE; {tables}; COMMIT")]
    }

    async fn connect(&self) -> Result<Box<dyn Connection>, StoreError> {
        let path = self.0.clone();
        let connection = blocking(move || {
            let connection = rusqlite::Connection::open(path)?;
            connection.busy_handler(Some(wait_for_the_file))?;
            // A power failure may lose the last commits, but a crash of the process does not, which suffices for a demo.
            let settings = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL";
            // The switch to WAL needs exclusive access to the file, and SQLite does not call the busy handler for it.
            let mut tries = 0;
            loop {
                match connection.execute_batch(settings).map_err(StoreError::from) {
                    Err(StoreError::Busy) if wait_for_the_file(tries) => tries += 1,
                    outcome => return outcome.map(|()| connection),
                }
            }
        });
        Ok(Box::new(Handle(Arc::new(connection.await?.into()))))
    }
}

#[async_trait]
impl Connection for Handle {
    async fn batch(&self, sql: &str) -> Result<(), StoreError> {
        let (connection, sql) = (self.0.clone(), sql.to_owned());
        blocking(move || Ok(connection.lock().execute_batch(&sql)?)).await
    }

    async fn query(&self, sql: &str, values: Vec<Value>) -> Result<Vec<Value>, StoreError> {
        // SQLite takes `$2` for a name, and `?2` for the second value.
        let (connection, sql) = (self.0.clone(), sql.replace('$', "?"));
        let values = values.into_iter().map(|value| match value {
            Value::String(text) => Sql::Text(text),
            other => other.as_i64().into(),
        });
        blocking(move || {
            let connection = connection.lock();
            let mut statement = connection.prepare_cached(&sql)?;
            let rows = statement.query_map(params_from_iter(values), object)?;
            Ok(rows.collect::<Result<_, _>>()?)
        })
        .await
    }

    fn is_closed(&self) -> bool {
        false
    }
}

fn object(row: &rusqlite::Row<'_>) -> rusqlite::Result<Value> {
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

async fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let ended = tokio::task::spawn_blocking(job).await;
    ended.map_err(|error| StoreError::Failed(format!("SQLite: {error}")))?
}

/// Waits a few milliseconds, with jitter. SQLite's own handler backs off to 100 ms, so replicas with short waits would
/// starve one that has waited for long.
fn wait_for_the_file(tries: i32) -> bool {
    let mean = Duration::from_millis(5);
    std::thread::sleep(mean.mul_f64(rand::random_range(0.4..1.6)));
    mean.saturating_mul(tries.unsigned_abs()) < BUSY_LIMIT
}

impl From<rusqlite::Error> for StoreError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Self::Busy,
            _ => Self::Failed(format!("SQLite: {error}")),
        }
    }
}
