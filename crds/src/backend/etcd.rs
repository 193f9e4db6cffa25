//! `spec.backend.etcd`: an etcd cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS_LENGTH, PortRequirement, UserInfo};
use crate::rule::ValidationRule;
use crate::rule::condition::{StringField, StringTest::StartsWith, has};
use crate::{CredentialsSecretRef, TlsSpec};

/// An etcd cluster, version 3.4 or newer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EtcdSpec {
    /// Client URLs of the members of one cluster: `http://host:port`, or `https://host:port` for
    /// TLS. The port defaults to 2379. 1 to 9 distinct URLs of up to 512 characters each.
    #[schemars(
        length(min = 1, max = 9),
        inner(length(min = 1, max = MAX_ADDRESS_LENGTH)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub endpoints: Vec<String>,
    /// Secret with the user name and the password to authenticate with. Reloaded when it changes.
    /// If unset, the sidecar does not authenticate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<CredentialsSecretRef>,
    /// TLS settings for the members. Requires `https://` endpoints. If unset, `https://` endpoints
    /// are verified against the default certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    let endpoints = StringField::List("endpoints");
    let grammar =
        address::url_pattern("https?", UserInfo::Forbidden, PortRequirement::Optional, "");
    let mismatch_message = "must be http://host:port or https://host:port; set the user name in \
                            credentialsSecretRef.username";
    let mut rules = address::rules(endpoints, grammar, mismatch_message);

    let has_one_scheme =
        endpoints.all(StartsWith("https://")) | endpoints.all(!StartsWith("https://"));
    let mixed_message =
        "must all be https:// or all be http://, because the password is sent to every member";
    rules.push(ValidationRule::new(
        "endpoints",
        has_one_scheme,
        mixed_message,
    ));

    let tls_uses_https = !has("tls") | endpoints.all(StartsWith("https://"));
    rules.push(
        ValidationRule::new("tls", tls_uses_https, "requires https:// endpoints").forbidden(),
    );

    rules
}
