//! The driver for Postgres, which replicas on any number of machines can share.

use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Column, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::pool::{DatabaseConnection, DatabaseDriver, SqlDialect};
use super::{BUSY_TIMEOUT, StoreError, StoreOptions};
use crate::http::root_cause;

mod tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The id of the advisory lock that serializes schema creation. Only this program uses it.
const SETUP_LOCK_ID: i64 = 8_029_741_205;

/// Connects to a Postgres server. It does not implement `Debug`, because the settings contain the
/// password.
pub(crate) struct PostgresDriver {
    config: Config,
    tls: MakeRustlsConnect,
    schema: String,
}

struct PostgresConnection {
    client: Client,
    /// The task that performs the connection's I/O. It is aborted when the connection is dropped.
    _task: JoinSet<()>,
}

impl PostgresDriver {
    pub(crate) fn new(url: &str, options: &StoreOptions) -> Result<Self, StoreError> {
        let mut config: Config = url.parse().map_err(|_| StoreError::InvalidUrl)?;
        config.connect_timeout(CONNECT_TIMEOUT);
        config.application_name("pawl-demo");
        if let (None, Ok(password)) = (config.get_password(), std::env::var("PGPASSWORD")) {
            config.password(password);
        }

        Ok(Self {
            config,
            tls: tls::connector(options.ca_file.as_deref())?,
            schema: options.schema.clone(),
        })
    }
}

#[async_trait]
impl DatabaseDriver for PostgresDriver {
    fn dialect(&self) -> SqlDialect {
        SqlDialect {
            begin_statement: "BEGIN",
            begin_snapshot_statement: "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY",
            lock_clause: "FOR UPDATE",
            writer_pool_size: 12,
        }
    }

    /// `IF NOT EXISTS` does not prevent conflicts between concurrent sessions, so the setup takes
    /// an advisory lock. The lock is taken in a separate, earlier transaction, because a
    /// transaction may not see a schema that was created while it was waiting.
    fn setup_batches(&self, create_tables: &str) -> Vec<String> {
        vec![
            format!("SELECT pg_advisory_lock({SETUP_LOCK_ID})"),
            format!(
                "CREATE SCHEMA IF NOT EXISTS {}; {create_tables}",
                self.schema
            ),
            format!("SELECT pg_advisory_unlock({SETUP_LOCK_ID})"),
        ]
    }

    async fn connect(&self) -> Result<Box<dyn DatabaseConnection>, StoreError> {
        let (client, connection) = self.config.connect(self.tls.clone()).await?;

        let mut task = JoinSet::new();
        task.spawn(async move {
            if let Err(error) = connection.await.map_err(StoreError::from) {
                tracing::warn!(%error, "a connection to the store was lost");
            }
        });

        let schema = &self.schema;
        let timeout_ms = BUSY_TIMEOUT.as_millis();
        let settings = format!(
            "SET search_path = {schema}; SET lock_timeout = {timeout_ms}; SET statement_timeout = {}",
            timeout_ms * 2
        );
        client.batch_execute(&settings).await?;

        Ok(Box::new(PostgresConnection {
            client,
            _task: task,
        }))
    }
}

#[async_trait]
impl DatabaseConnection for PostgresConnection {
    async fn execute_batch(&self, sql: &str) -> Result<(), StoreError> {
        Ok(self.client.batch_execute(sql).await?)
    }

    async fn query(&self, sql: &str, values: Vec<Value>) -> Result<Vec<Value>, StoreError> {
        let statement = self.client.prepare(sql).await?;
        let boxed: Vec<_> = statement
            .params()
            .iter()
            .zip(&values)
            .map(to_parameter)
            .collect();
        let params: Vec<_> = boxed.iter().map(|value| &**value as _).collect();

        let rows = self.client.query(&statement, &params).await?;
        Ok(rows.iter().map(row_to_json).collect::<Result<_, _>>()?)
    }

    fn is_closed(&self) -> bool {
        self.client.is_closed()
    }
}

/// Converts a JSON value to the parameter type that the server expects. In Postgres, even a null
/// has a type.
fn to_parameter<'a>((expected, value): (&Type, &'a Value)) -> Box<dyn ToSql + Send + Sync + 'a> {
    match *expected {
        Type::INT8 => Box::new(value.as_i64()),
        _ => Box::new(value.as_str()),
    }
}

/// Converts a row to a JSON object with one field per column.
fn row_to_json(row: &Row) -> Result<Value, tokio_postgres::Error> {
    let field = |column: &Column| {
        let name = column.name();
        let value: Value = match *column.type_() {
            Type::INT8 => row.try_get::<_, Option<i64>>(name)?.into(),
            Type::FLOAT8 => row.try_get::<_, Option<f64>>(name)?.into(),
            _ => row.try_get::<_, Option<String>>(name)?.into(),
        };
        Ok((name.to_owned(), value))
    };
    row.columns().iter().map(field).collect()
}

impl From<tokio_postgres::Error> for StoreError {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(db_error) = error.as_db_error() else {
            return Self::Unreachable(root_cause(&error));
        };

        // https://www.postgresql.org/docs/current/errcodes-appendix.html
        match db_error.code().code() {
            // lock_not_available, query_canceled, deadlock_detected, serialization_failure
            "55P03" | "57014" | "40P01" | "40001" => Self::Busy,
            // Error classes: connection exception, insufficient resources (such as too many
            // connections), operator intervention (such as a shutdown), invalid credentials,
            // unknown database.
            code if ["08", "53", "57", "28", "3D"].contains(&&code[..2]) => {
                Self::Unreachable(db_error.message().to_owned())
            }
            code => Self::Failed(format!("Postgres: {} ({code})", db_error.message())),
        }
    }
}
