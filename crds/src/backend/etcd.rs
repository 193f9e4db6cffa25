//! etcd.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS, Port, User};
use crate::rule::Rule;
use crate::rule::condition::{At, Test::StartsWith, has};
use crate::{SecretRef, Tls};

/// etcd 3.4 or newer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Etcd {
    /// Client URLs of the members of one cluster: http://host:port, or https:// for TLS. Port 2379 when left out. 1 to 9, all
    /// different, up to 512 characters each.
    #[schemars(
        length(min = 1, max = 9),
        inner(length(min = 1, max = MAX_ADDRESS)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub endpoints: Vec<String>,
    /// Secret whose keys username and password are used to log in. Absent: none. Re-read when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// TLS to the members; it needs https:// endpoints. https:// without it verifies against the default authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
}

pub(crate) fn rules() -> Vec<Rule> {
    let endpoints = At::Each("endpoints");
    let grammar = address::url("https?", User::Refused, Port::Optional, "");
    let shape = "must be http://host:port or https://host:port each";
    let mut rules = address::rules(endpoints, grammar, shape);
    let tls = !has("tls") | endpoints.all(StartsWith("https://"));
    rules.push(Rule::new("tls", tls, "needs https:// endpoints").forbidden());
    rules
}
