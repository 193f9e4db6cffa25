//! The configuration of the backend.

use std::{error::Error as StdError, fmt, path::Path, sync::Arc};

use pawl_kit::clock::Clock;
use pawl_lock::Ttl;

use super::Endpoint;
use crate::{Scope, connection::backoff::FilesVersion};

/// The configuration of a [`super::Postgres`].
#[derive(Clone)]
pub struct PostgresConfig {
    /// The server, or the servers of one cluster, and the database.
    pub endpoint: Endpoint,
    /// How holds are stored.
    pub mode: PostgresMode,
    /// The schema of the tables.
    pub schema: SchemaName,
    /// Separates the keys of this policy from those of others.
    pub scope: Scope,
    /// The sidecar's name, shown in `pg_stat_activity` as `pawl/<identity>`.
    pub identity: String,
    /// The policy's ttl. A silent connection is replaced after a fraction of it, or of a shorter ttl in use.
    pub ttl: Ttl,
    /// The policy's longest ttl: nothing is granted for this long after a server may have lost a hold.
    pub max_ttl: Ttl,
    /// Read at every connect, so that a rotated password is used.
    pub credentials: CredentialsSource,
    /// The TLS configuration, read at every connect; `None` for plain text. There is no fallback to plain text.
    pub tls: Option<TlsSource>,
    /// The version of the policy's secret files. While the login or a certificate is refused, another version causes the next attempt
    /// at once.
    pub files: FilesVersion,
    /// The clock for lock decisions.
    pub clock: Clock,
}

/// Why a file could not be used. Its text contains no secret.
pub type SourceError = Box<dyn StdError + Send + Sync>;

/// Reads the user name and the password.
pub type CredentialsSource = Arc<dyn Fn() -> Result<Credentials, SourceError> + Send + Sync>;

/// Reads the TLS configuration: authorities and client certificate.
pub type TlsSource = Arc<dyn Fn() -> Result<rustls::ClientConfig, SourceError> + Send + Sync>;

/// How holds are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PostgresMode {
    /// As rows that expire by the server's clock, and as advisory locks of one pinned session. Calls do not wait for the server's
    /// disk. Needs a direct connection to the server, without a pooler.
    Advisory,
    /// As rows alone, written to the server's disk before a call is answered. Works through a transaction pooler.
    Row,
}

/// A user name and a password. Either may be missing (client certificates, trust). `Debug` shows neither.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The role. Absent: the URL's user.
    pub username: Option<String>,
    /// The password.
    pub password: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(…)")
    }
}

/// The name of the schema that Pawl's tables are in: 1 to 63 bytes of `[a-z0-9_]`, not starting with a digit or `pg_`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SchemaName(String);

/// The error for a text that is not a [`SchemaName`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a schema's name has 1 to 63 bytes of [a-z0-9_] and starts with neither a digit nor \"pg_\""
)]
pub struct InvalidSchemaName;

impl SchemaName {
    /// Checks a name.
    ///
    /// # Errors
    /// [`InvalidSchemaName`].
    pub fn try_new(name: &str) -> Result<Self, InvalidSchemaName> {
        let is_allowed = name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
        let is_free = !name.starts_with("pg_") && !name.starts_with(|c: char| c.is_ascii_digit());
        if (1..=63).contains(&name.len()) && is_allowed && is_free {
            Ok(Self(name.to_owned()))
        } else {
            Err(InvalidSchemaName)
        }
    }

    /// The name as SQL writes it.
    pub fn quoted(&self) -> String {
        // The alphabet contains no quote.
        format!("\"{}\"", self.0)
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for SchemaName {
    fn default() -> Self {
        Self("pawl".to_owned())
    }
}

/// Reads a file with a single value, without the line break at its end.
///
/// # Errors
/// If the file cannot be read or is not text. Names the file, not its content.
pub fn read_value(path: &Path) -> Result<String, SourceError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("{}: {}", path.display(), error.kind()))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_name_needs_no_escape() {
        for good in ["pawl", "_x", "a1_b"] {
            assert_eq!(SchemaName::try_new(good).unwrap().as_str(), good);
        }
        for bad in [
            "",
            "Pawl",
            "1a",
            "pg_x",
            "a\"b",
            "a.b",
            "ä",
            &"x".repeat(64),
        ] {
            assert_eq!(SchemaName::try_new(bad), Err(InvalidSchemaName), "{bad:?}");
        }
    }

    #[test]
    fn credentials_are_not_shown() {
        let credentials = Credentials {
            username: Some("app".into()),
            password: Some("hunter2".into()),
        };
        assert_eq!(format!("{credentials:?}"), "Credentials(…)");
    }
}
