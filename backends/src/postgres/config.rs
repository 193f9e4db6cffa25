//! The configuration of the Postgres backend.

use std::{error::Error as StdError, fmt, sync::Arc};

use pawl_kit::clock::Clock;
use pawl_lock::Ttl;

use super::Endpoint;
use crate::{Participant, Scope, connection::backoff::FingerprintSource};

/// The configuration of a [`PostgresBackend`](super::PostgresBackend).
#[derive(Clone)]
pub struct PostgresConfig {
    /// The database, and the server or cluster that hosts it.
    pub endpoint: Endpoint,
    /// How holds are stored.
    pub mode: PostgresMode,
    /// The schema that contains Pawl's tables and functions.
    pub schema: SchemaName,
    /// The roles that may control the schema, besides the login, the database's owner and
    /// superusers.
    pub trusted_roles: Vec<String>,
    /// Separates this policy's keys from those of other policies.
    pub scope: Scope,
    /// The sidecar that the backend is opened for.
    pub participant: Participant,
    /// The sidecar's name, which appears in `pg_stat_activity` as `pawl/<identity>`.
    pub identity: String,
    /// The policy's default ttl. An unresponsive connection is replaced after a fraction of the
    /// shortest ttl, which is this one unless a shorter one is in use.
    pub ttl: Ttl,
    /// The policy's maximum ttl. It determines the recovery pause: how long nothing is granted
    /// after a crash, a promotion or a restore, in which the server may have lost holds.
    pub max_ttl: Ttl,
    /// Supplies the credentials. It is called for every connection, so that a rotated password
    /// takes effect.
    pub credentials: CredentialsSource,
    /// Supplies the TLS configuration for every connection, or is `None` to connect without TLS. A
    /// TLS connection never falls back to plain text.
    pub tls: Option<TlsSource>,
    /// Whether to refuse a server that does not authenticate with SCRAM and channel binding.
    pub requires_channel_binding: bool,
    /// Returns a fingerprint of the policy's secret files. While the server rejects the login or a
    /// certificate, a change to these files triggers an immediate reconnect.
    pub secrets_fingerprint: FingerprintSource,
    /// The clock on which local deadlines are measured.
    pub clock: Clock,
}

/// Why a credentials or TLS file could not be used. The message must not contain a secret.
pub type SourceError = Box<dyn StdError + Send + Sync>;

/// Reads the user name and the password.
pub type CredentialsSource = Arc<dyn Fn() -> Result<Credentials, SourceError> + Send + Sync>;

/// Reads the TLS configuration: the trusted certificate authorities and the client certificate.
pub type TlsSource = Arc<dyn Fn() -> Result<rustls::ClientConfig, SourceError> + Send + Sync>;

/// How holds are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PostgresMode {
    /// Holds are rows that expire by the server's clock, and are mirrored as advisory locks of one
    /// session. Grants do not wait for the server's disk. Requires a direct connection to the
    /// server, without a pooler.
    Advisory,
    /// Holds are only rows, and are flushed to the server's disk before they are granted. Works
    /// through a transaction pooler.
    Row,
}

/// A user name and a password. Either may be absent, as with client certificates or `trust`
/// authentication. The `Debug` output omits both.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The role to log in as. Defaults to the user in the URL.
    pub username: Option<String>,
    /// The role's password, if the server requires one.
    pub password: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(…)")
    }
}

/// The name of the schema that contains Pawl's tables. It consists of 1 to 63 bytes of `[a-z0-9_]`,
/// and does not start with a digit or `pg_`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SchemaName(String);

/// The error for a string that is not a valid [`SchemaName`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a schema name must be 1 to 63 bytes of [a-z0-9_], and must not start with a digit or \"pg_\""
)]
pub struct InvalidSchemaName;

impl SchemaName {
    /// Validates a schema name.
    ///
    /// # Errors
    /// Returns [`InvalidSchemaName`] if the name breaks the rules of [`SchemaName`].
    pub fn try_new(name: &str) -> Result<Self, InvalidSchemaName> {
        let has_valid_chars = name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
        let has_valid_start =
            !name.starts_with("pg_") && !name.starts_with(|c: char| c.is_ascii_digit());

        if (1..=63).contains(&name.len()) && has_valid_chars && has_valid_start {
            Ok(Self(name.to_owned()))
        } else {
            Err(InvalidSchemaName)
        }
    }

    /// Returns the name as a quoted SQL identifier.
    pub fn quoted(&self) -> String {
        // A valid name contains no quotes, so nothing needs escaping.
        format!("\"{}\"", self.0)
    }

    /// Returns the name without quotes.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for SchemaName {
    fn default() -> Self {
        Self("pawl".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_schema_names_that_need_no_escaping_are_valid() {
        for valid in ["pawl", "_x", "a1_b"] {
            assert_eq!(SchemaName::try_new(valid).unwrap().as_str(), valid);
        }

        for invalid in [
            "",
            "Pawl",
            "1a",
            "pg_x",
            "a\"b",
            "a.b",
            "ä",
            &"x".repeat(64),
        ] {
            assert_eq!(
                SchemaName::try_new(invalid),
                Err(InvalidSchemaName),
                "{invalid:?}"
            );
        }
    }

    #[test]
    fn debug_output_hides_credentials() {
        let credentials = Credentials {
            username: Some("app".into()),
            password: Some("hunter2".into()),
        };
        assert_eq!(format!("{credentials:?}"), "Credentials(…)");
    }
}
