//! `spec.backend.zookeeper`: a `ZooKeeper` ensemble.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS_LENGTH};
use crate::rule::ValidationRule;
use crate::rule::condition::{StringField, StringTest::Matches};
use crate::{CredentialsSecretRef, TlsSpec};

/// A `ZooKeeper` ensemble, version 3.5 or newer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ZookeeperSpec {
    /// Servers of one ensemble, as `host:port` (usually port 2181). 1 to 9 distinct addresses of up
    /// to 512 characters each.
    #[schemars(
        length(min = 1, max = 9),
        inner(length(min = 1, max = MAX_ADDRESS_LENGTH)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub servers: Vec<String>,
    /// Path under which Pawl stores its znodes. It is created on first use. It must start with a
    /// slash, must not end with one, and must not be under `/zookeeper`. 2 to 200 characters.
    /// Default /pawl.
    #[serde(default = "default_chroot")]
    #[schemars(length(min = 2, max = 200), regex(pattern = "^(/[A-Za-z0-9._-]+)+$"))]
    pub chroot: String,
    /// Secret with the user name and the password for digest authentication. Reloaded when it
    /// changes. If unset, the sidecar does not authenticate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<CredentialsSecretRef>,
    /// TLS settings for the servers, whose addresses must then use the `secureClientPort`. An empty
    /// object enables TLS with the default certificate authorities. If unset, connections are not
    /// encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,
}

fn default_chroot() -> String {
    "/pawl".to_owned()
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    let mismatch_message = "must be host:port";
    let mut rules = address::rules(
        StringField::List("servers"),
        address::host_port_pattern(),
        mismatch_message,
    );

    rules.push(ValidationRule::all_strings(
        StringField::Required("chroot"),
        !Matches("(/[.][.]?(/|$)|^/zookeeper(/|$))".into()),
        "must not contain a . or .. segment, or be under /zookeeper, which is reserved by \
         ZooKeeper",
    ));

    rules
}
