//! `spec.backend.postgres`: rows in a `PostgreSQL` table, with or without advisory locks.

use std::net::IpAddr;

use pawl_lock::url::UrlParts;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS_LENGTH};
use crate::rule::ValidationRule;
use crate::rule::condition::{
    StringField,
    StringTest::{Contains, StartsWith},
    has,
};
use crate::{CredentialsSecretRef, TlsSpec};

/// The maximum number of servers in one URL.
const MAX_SERVERS: u32 = 8;
/// Matches what follows the servers in a URL: a slash, the database name and an optional `sslmode`.
/// The modes `allow` and `prefer` are left out, because they fall back to plain text.
const DATABASE_PATTERN: &str =
    "/[A-Za-z0-9_.-]{1,63}([?]sslmode=(disable|require|verify-ca|verify-full))?";
/// Matches the libpq URL of a database behind a Unix socket. A socket path is limited to 107 bytes,
/// which must leave room for the file name that the server appends to the directory.
const SOCKET_URL_PATTERN: &str = "^postgres(ql)?://([^/?#@ ]*@)?/[A-Za-z0-9_.-]{1,63}[?]host=/[A-Za-z0-9_.:/-]{1,90}(&port=[1-9][0-9]{0,4})?$";

/// How a lock is stored in the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum PostgresMode {
    /// As a row plus a session-level advisory lock.
    #[default]
    Advisory,
    /// As a row only.
    Row,
}

/// A `PostgreSQL` database, version 12 or newer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PostgresSpec {
    /// The server and database: `postgres://host:port/database`. The port defaults to 5432. The URL
    /// may contain a user name, but no password: put that in the Secret. It may list up to 8
    /// servers of one cluster, as in `postgres://a:5432,b:5432/database`. The sidecar then uses the
    /// primary, and refuses servers that do not form one cluster. `?sslmode=require`, `verify-ca`
    /// and `verify-full` all enable TLS and verify the server's certificate and name, but
    /// `verify-ca` with `tls.caSecretRef` accepts any name. `?sslmode=disable` connects in plain
    /// text. The default is `require`, or `disable` if all servers are on the loopback. For a Unix
    /// socket on the sidecar's machine, use `postgres:///database?host=/run/postgresql`. Other
    /// parameters are not allowed. Up to 512 characters.
    #[schemars(length(min = 1, max = MAX_ADDRESS_LENGTH))]
    pub url: String,
    /// How a lock is stored. Advisory uses a row plus an advisory lock on one pinned connection per
    /// sidecar. Its commits do not wait for the disk, and it requires a direct connection. The row
    /// decides who holds the key, and the advisory lock only makes that visible in `pg_locks`. Row
    /// uses only a row, which is flushed to disk before the lock is granted, and works behind a
    /// transaction pooler. Default Advisory.
    #[serde(default)]
    pub mode: PostgresMode,
    /// Schema that contains Pawl's tables. It is created on first use if the user has permission. 1
    /// to 63 lower-case letters, digits and underscores, not starting with a digit or `pg_`.
    /// Default pawl.
    #[serde(default = "default_schema")]
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[a-z_][a-z0-9_]*$"))]
    pub schema: String,
    /// Additional roles that may own the schema, or create objects or triggers in it. Each of them,
    /// and each of their members, can act as the sidecar's login. The login itself, the database's
    /// owner and superusers are always trusted. Up to 8 names of 1 to 63 characters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 8),
        inner(length(min = 1, max = 63), regex(pattern = "^[A-Za-z0-9_.@-]+$")),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub trusted_roles: Vec<String>,
    /// Secret with the password to authenticate with. If it has a user name too, that takes
    /// precedence over the one in the URL. Reloaded when it changes. If unset, no password is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<CredentialsSecretRef>,
    /// TLS settings for the server, whose certificate is always verified. Not allowed with a Unix
    /// socket. If unset, the URL's `sslmode` or its default decides whether TLS is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,
    /// With Require, the server must prove over TLS that it knows the password, as with libpq's
    /// `channel_binding=require`. If unset, channel binding is used if the server offers it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("enum" = ["Require"]))]
    pub channel_binding: Option<String>,
}

impl PostgresSpec {
    /// Returns the URL without its `sslmode`.
    pub fn bare_url(&self) -> &str {
        self.split_ssl_mode().0
    }

    /// Returns whether connections use TLS. Without `tls` and an `sslmode`, they do unless they
    /// stay on this machine.
    pub fn uses_tls(&self) -> bool {
        match self.split_ssl_mode().1 {
            _ if self.tls.is_some() => true,
            Some(mode) => mode != "disable",
            None => !UrlParts::split(&self.url).server.split(',').all(is_local),
        }
    }

    /// Returns whether the URL asks to verify only the issuer of the server's certificate.
    pub fn verifies_only_ca(&self) -> bool {
        self.split_ssl_mode().1 == Some("verify-ca")
    }

    fn split_ssl_mode(&self) -> (&str, Option<&str>) {
        match self.url.split_once("?sslmode=") {
            Some((url, mode)) => (url, Some(mode)),
            None => (&self.url, None),
        }
    }
}

/// Returns whether a `host[:port]` is on the loopback. The URL of a Unix socket has an empty one.
fn is_local(server: &str) -> bool {
    let (host, _) = UrlParts::split(server).host_and_port();
    host.is_empty()
        || host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn default_schema() -> String {
    "pawl".to_owned()
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    let tcp_url = address::cluster_url_pattern("postgres(ql)?", MAX_SERVERS, DATABASE_PATTERN);
    let mismatch_message = "must be postgres://host:port/database, or \
                            postgres:///database?host=/directory for a Unix socket; it may list \
                            up to 8 servers as host:port,host:port, the only supported option is \
                            ?sslmode=require (or verify-ca, verify-full, disable), and the \
                            database name may contain only letters, digits, dots, underscores and \
                            hyphens";
    let mut rules = address::rules(
        StringField::Required("url"),
        format!("{tcp_url}|{SOCKET_URL_PATTERN}"),
        mismatch_message,
    );

    let tls_uses_tcp = !has("tls") | StringField::Required("url").all(!Contains("?host=/"));
    let tls_message = "must not be set for a Unix socket, which is local and does not use TLS";
    rules.push(ValidationRule::new("tls", tls_uses_tcp, tls_message).forbidden());

    let tls_is_enabled =
        !has("tls") | StringField::Required("url").all(!Contains("?sslmode=disable"));
    let disabled_message = "contradicts sslmode=disable in the URL: remove one of them";
    rules.push(ValidationRule::new("tls", tls_is_enabled, disabled_message).forbidden());

    let schema_message = "must not start with pg_, which is reserved by PostgreSQL";
    rules.push(
        ValidationRule::all_strings(
            StringField::Required("schema"),
            !StartsWith("pg_"),
            schema_message,
        )
        .forbidden(),
    );

    rules
}
