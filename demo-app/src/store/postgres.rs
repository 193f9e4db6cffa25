//! The driver for Postgres, which replicas on any number of machines share.

use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Column, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::pool::{Connection, Database, Dialect};
use super::{BUSY_LIMIT, Options, StoreError};
use crate::http::root_cause;

mod tls;

/// Timeout of a connection attempt.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// The number of an advisory lock that only this program uses.
const SETUP_LOCK: i64 = 8_029_741_205;

/// The settings for connections. It has no `Debug` text, because they contain the password.
pub(super) struct Server {
    config: Config,
    tls: MakeRustlsConnect,
    schema: String,
}

struct Session {
    client: Client,
    /// The task that transfers the bytes. It ends with the session.
    _task: JoinSet<()>,
}

impl Server {
    pub(super) fn new(url: &str, options: &Options) -> Result<Self, StoreError> {
        let mut config: Config = url.parse().map_err(|_| StoreError::Url)?;
        config.connect_timeout(CONNECT_LIMIT);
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
impl Database for Server {
    fn dialect(&self) -> Dialect {
        Dialect {
            begin: "BEGIN",
            lock: "FOR UPDATE",
            writers: 12,
        }
    }

    /// `IF NOT EXISTS` does not prevent conflicts between concurrent sessions, so they take a lock. They take it in an
    /// earlier transaction, because a transaction may not see the schema that another one created while it waited.
    fn setup(&self, tables: &str) -> Vec<String> {
        vec![
            format!("SELECT pg_advisory_lock({SETUP_LOCK})"),
            format!("CREATE SCHEMA IF NOT EXISTS {}; {tables}", self.schema),
            format!("SELECT pg_advisory_unlock({SETUP_LOCK})"),
        ]
    }

    async fn connect(&self) -> Result<Box<dyn Connection>, StoreError> {
        let (client, connection) = self.config.connect(self.tls.clone()).await?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            if let Err(error) = connection.await.map_err(StoreError::from) {
                tracing::warn!(%error, "a connection to the store ended");
            }
        });
        let (schema, limit) = (&self.schema, BUSY_LIMIT.as_millis());
        let settings = format!(
            "SET search_path = {schema}; SET lock_timeout = {limit}; SET statement_timeout = {}",
            limit * 2
        );
        client.batch_execute(&settings).await?;
        Ok(Box::new(Session {
            client,
            _task: task,
        }))
    }
}

#[async_trait]
impl Connection for Session {
    async fn batch(&self, sql: &str) -> Result<(), StoreError> {
        Ok(self.client.batch_execute(sql).await?)
    }

    async fn query(&self, sql: &str, values: Vec<Value>) -> Result<Vec<Value>, StoreError> {
        let statement = self.client.prepare(sql).await?;
        let typed: Vec<_> = statement.params().iter().zip(&values).map(typed).collect();
        let typed: Vec<_> = typed.iter().map(|value| &**value as _).collect();
        let rows = self.client.query(&statement, &typed).await?;
        Ok(rows.iter().map(object).collect::<Result<_, _>>()?)
    }

    fn is_closed(&self) -> bool {
        self.client.is_closed()
    }
}

/// A value with the type that the server expects, because even a null has a type.
fn typed<'a>((expected, value): (&Type, &'a Value)) -> Box<dyn ToSql + Send + Sync + 'a> {
    match *expected {
        Type::INT8 => Box::new(value.as_i64()),
        _ => Box::new(value.as_str()),
    }
}

fn object(row: &Row) -> Result<Value, tokio_postgres::Error> {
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
        let Some(refusal) = error.as_db_error() else {
            return Self::Unreachable(root_cause(&error));
        };
        // https://www.postgresql.org/docs/current/errcodes-appendix.html
        match refusal.code().code() {
            // lock_not_available, query_canceled, deadlock_detected, serialization_failure
            "55P03" | "57014" | "40P01" | "40001" => Self::Busy,
            // connection exceptions, too many connections, shutting down, bad credentials or database
            code if ["08", "53", "57", "28", "3D"].contains(&&code[..2]) => {
                Self::Unreachable(refusal.message().to_owned())
            }
            code => Self::Failed(format!("Postgres: {} ({code})", refusal.message())),
        }
    }
}
