//! Errors of a store.

use crate::http::root_cause;

/// The reason why the store could not be read or written. Nothing was written, except possibly with
/// [`StoreError::Unconfirmed`].
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The address is not that of a store. The message does not repeat it, because it may contain a password.
    #[error(
        "this is not a store; write a file's path, sqlite:PATH or postgres://USER@HOST/DATABASE"
    )]
    Url,
    /// The server is not running, refused the connection, or closed it. The text does not contain the password.
    #[error("the store cannot be reached: {0}")]
    Unreachable(String),
    /// The connection was lost during the commit, so it is unknown whether the transaction was committed.
    #[error("the store did not confirm the write: {0}")]
    Unconfirmed(String),
    /// Another transaction blocked the statement for too long.
    #[error("the store was busy for too long")]
    Busy,
    /// A sum would exceed the range of amounts.
    #[error("the amount would overflow the account")]
    Overflow,
    /// The certificates in the CA file are invalid.
    #[error("the CA file cannot be used: {0}")]
    CaFile(String),
    /// SQLite failed.
    #[error("SQLite: {0}")]
    Sqlite(#[source] rusqlite::Error),
    /// Postgres refused a statement.
    #[error("Postgres: {0}")]
    Postgres(String),
    /// The thread that ran the statement panicked.
    #[error("the statement was aborted")]
    BrokenOff,
}

impl StoreError {
    /// The category, for logs and metrics.
    pub fn category(&self) -> &'static str {
        match self {
            Self::Url | Self::CaFile(_) => "config",
            Self::Unreachable(_) => "unreachable",
            Self::Unconfirmed(_) => "unconfirmed",
            Self::Busy => "busy",
            Self::Overflow => "overflow",
            Self::Sqlite(_) | Self::Postgres(_) | Self::BrokenOff => "failed",
        }
    }
}

impl From<rusqlite::Error> for StoreError {
    fn from(e: rusqlite::Error) -> Self {
        use rusqlite::ErrorCode::{DatabaseBusy, DatabaseLocked};
        match e.sqlite_error_code() {
            Some(DatabaseBusy | DatabaseLocked) => Self::Busy,
            _ => Self::Sqlite(e),
        }
    }
}

impl From<tokio_postgres::Error> for StoreError {
    fn from(e: tokio_postgres::Error) -> Self {
        // https://www.postgresql.org/docs/current/errcodes-appendix.html
        match e.as_db_error() {
            Some(db) => match db.code().code() {
                // lock_not_available, query_canceled, deadlock_detected, serialization_failure
                "55P03" | "57014" | "40P01" | "40001" => Self::Busy,
                // connection exceptions, too many connections, shutting down, bad credentials or database
                code if ["08", "53", "57", "28", "3D"].contains(&&code[..2]) => {
                    Self::Unreachable(db.message().to_owned())
                }
                code => Self::Postgres(format!("{} ({code})", db.message())),
            },
            None => Self::Unreachable(root_cause(&e)),
        }
    }
}
