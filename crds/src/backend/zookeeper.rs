//! `ZooKeeper`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS};
use crate::rule::Rule;
use crate::rule::condition::{At, Test::Matches};
use crate::{SecretRef, Tls};

/// `ZooKeeper` 3.5 or newer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Zookeeper {
    /// Servers of one ensemble, host:port each (usually port 2181). 1 to 9, all different, up to 512 characters each.
    #[schemars(
        length(min = 1, max = 9),
        inner(length(min = 1, max = MAX_ADDRESS)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub servers: Vec<String>,
    /// Path below which Pawl's nodes lie; made on first use. Starts with /, does not end with it, not below /zookeeper. 2 to
    /// 200 characters. Default /pawl.
    #[serde(default = "default_chroot")]
    #[schemars(length(min = 2, max = 200), regex(pattern = "^(/[A-Za-z0-9._-]+)+$"))]
    pub chroot: String,
    /// Secret whose keys username and password are used to log in (digest). Absent: none. Re-read when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// TLS to the servers; their addresses then have the secureClientPort. Empty: it verifies against the default
    /// authorities. Absent: plain text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
}

fn default_chroot() -> String {
    "/pawl".to_owned()
}

pub(crate) fn rules() -> Vec<Rule> {
    let shape = "must be host:port each";
    let mut rules = address::rules(At::Each("servers"), address::host_and_port(), shape);
    rules.push(Rule::texts(
        At::One("chroot"),
        !Matches("(/[.][.]?(/|$)|^/zookeeper(/|$))".into()),
        "must not have a segment . or .. and not lie below /zookeeper, which ZooKeeper keeps for itself",
    ));
    rules
}
