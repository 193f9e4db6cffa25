//! `PostgreSQL`, by rows of a table, with or without advisory locks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS};
use crate::rule::Rule;
use crate::rule::condition::{
    At,
    Test::{Contains, StartsWith},
    has,
};
use crate::{SecretRef, Tls};

/// The most servers that a URL names.
const MAX_SERVERS: u32 = 8;
/// The database's name, after its slash.
const DATABASE: &str = "/[A-Za-z0-9_-]{1,63}";
/// A database at a Unix socket, as libpq writes it. The system takes 107 bytes, of which the server's file name is a part.
const AT_SOCKET: &str = "^postgres(ql)?://([^/?#@ ]*@)?/[A-Za-z0-9_-]{1,63}[?]host=/[A-Za-z0-9_./-]{1,90}(&port=[1-9][0-9]{0,4})?$";

/// How a lock is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum PostgresMode {
    /// By a row and an advisory lock of the session.
    #[default]
    Advisory,
    /// By a row alone.
    Row,
}

/// `PostgreSQL` 12 or newer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Postgres {
    /// The server and database: postgres://host:port/database. Port 5432 when left out. A user name may stand before the
    /// host, a password may not: it belongs into the Secret. Up to 8 servers of one cluster may be named, as in
    /// postgres://a:5432,b:5432/database: the primary serves, and servers that are not one cluster are refused. For a Unix
    /// socket on the sidecar's machine: postgres:///database?host=/run/postgresql. No other parameters. Up to 512
    /// characters.
    #[schemars(length(min = 1, max = MAX_ADDRESS))]
    pub url: String,
    /// How a lock is kept: Advisory (a row, and an advisory lock of one pinned connection a sidecar; commits do not wait for
    /// the disk; needs a direct connection) or Row (a row alone, on the disk before it is
    /// answered; works behind a transaction pooler). Default Advisory.
    #[serde(default)]
    pub mode: PostgresMode,
    /// Schema of Pawl's tables; made on first use where the user may. 1 to 63 characters of lower-case letters, digits and
    /// _, not starting with a digit or pg_. Default pawl.
    #[serde(default = "default_schema")]
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[a-z_][a-z0-9_]*$"))]
    pub schema: String,
    /// Secret whose keys username (may be missing) and password are used to log in; its username wins over the URL's.
    /// Absent: no password. Re-read when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// TLS to the server, verified in full. Absent: plain text. Not with a Unix socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
}

fn default_schema() -> String {
    "pawl".to_owned()
}

pub(crate) fn rules() -> Vec<Rule> {
    let servers = address::url_of_cluster("postgres(ql)?", MAX_SERVERS, DATABASE);
    let shape = "must be postgres://host:port/database, with up to 8 servers host:port,host:port and without parameters, or \
                 postgres:///database?host=/directory for a Unix socket";
    let mut rules = address::rules(At::One("url"), format!("{servers}|{AT_SOCKET}"), shape);
    let tls = !has("tls") | At::One("url").all(!Contains("?host=/"));
    let no_tls =
        "must be absent with a Unix socket, which has no TLS and does not leave the machine";
    let reserved = "must not start with pg_, which PostgreSQL keeps for itself";
    rules.push(Rule::new("tls", tls, no_tls).forbidden());
    rules.push(Rule::texts(At::One("schema"), !StartsWith("pg_"), reserved).forbidden());
    rules
}
