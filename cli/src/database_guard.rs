//! Guards for databases, which compare fencing tokens where the data is. `docs/guard.md` has their
//! guarantees.

use std::{env, ffi::OsString};

/// A database for which there is a guard.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum GuardedDatabase {
    Postgres,
}

impl GuardedDatabase {
    /// Returns the SQL that installs the guard.
    pub(crate) const fn sql(self) -> &'static str {
        match self {
            Self::Postgres => include_str!("database_guard/postgres.sql"),
        }
    }

    /// Returns the environment variable that makes a program's connections present a token.
    pub(crate) fn env_var(self, key: &str, token: u64) -> (&'static str, OsString) {
        match self {
            Self::Postgres => ("PGOPTIONS", postgres_options(key, token)),
        }
    }
}

/// Appends the key and the token to the current `PGOPTIONS`. The server splits that value at
/// spaces, unless they follow a backslash, and the last value of a setting wins. See
/// <https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-CONNECT-OPTIONS>.
fn postgres_options(key: &str, token: u64) -> OsString {
    // A key has no other white space that the server knows, because it has no control characters.
    let key = key.replace('\\', r"\\").replace(' ', r"\ ");

    let mut options = env::var_os("PGOPTIONS").unwrap_or_default();
    if !options.is_empty() {
        options.push(" ");
    }
    options.push(format!("-c pawl.key={key} -c pawl.token={token}"));
    options
}
