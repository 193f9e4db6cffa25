//! `spec.backend.redlock`: several independent Redis servers that grant locks by majority.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::redis::{DATABASE_PATTERN, KEEP_TOKENS_RANGE, SCHEME_PATTERN};
use crate::address::{self, MAX_ADDRESS_LENGTH, PortRequirement, UserInfo};
use crate::duration::SECOND;
use crate::rule::ValidationRule;
use crate::rule::condition::{RuleCondition, StringField, StringTest::StartsWith, has};
use crate::{ApiDuration, CredentialsSecretRef, TlsSpec};

/// Independent Redis servers that grant locks by majority (the Redlock algorithm).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedlockSpec {
    /// The Redis servers. They must be independent: none may be a replica of another. An odd number
    /// of distinct servers, from 3 to 15.
    #[schemars(length(min = 3, max = 15), extend("x-kubernetes-list-type" = "atomic"))]
    pub nodes: Vec<RedlockNode>,
    /// How long to wait for a node's response before treating the node as down, except in a
    /// renewal. 1ms to 10s, and at most a fifth of `lease.ttl`, because time spent waiting shortens
    /// the lease. If unset, a twentieth of the ttl, limited to between 5ms and 250ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_timeout: Option<ApiDuration>,
    /// Secret with the password, and optionally the user name, for every node. Reloaded when it
    /// changes. If unset, no password is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<CredentialsSecretRef>,
    /// TLS settings for all nodes. Requires `rediss://` URLs. If unset, `rediss://` nodes are
    /// verified against the default certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,
    /// How long each node keeps a key's last fencing token after the key was last used. See
    /// `redis.keepTokens`. It applies to every key. 2h to 720h. If unset, 24h.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_tokens: Option<ApiDuration>,
}

/// One of the independent Redis servers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedlockNode {
    /// URL of the server: `redis://host:port/database`, or `rediss://` for TLS. It must include the
    /// port and must not include a user name, so that the same server cannot be counted twice. The
    /// database defaults to 0. Up to 512 characters.
    #[schemars(length(min = 1, max = MAX_ADDRESS_LENGTH))]
    pub url: String,
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    let is_odd = RuleCondition::new("size(self.nodes) % 2 == 1", |redlock| {
        nodes(redlock).count() % 2 == 1
    });
    let mut rules = vec![
        ValidationRule::new(
            "nodes",
            is_odd,
            "must have an odd number of nodes, so that there is always a majority",
        ),
        // Compare only host and port, ignoring case and a final dot. A URL that lacks them is
        // skipped here, because the format rule below reports it.
        ValidationRule::with_finder(
            "nodes",
            "self.nodes.all(x, !x.url.contains('//') || self.nodes.exists_one(y, y.url.contains('//') && y.url.lowerAscii().replace('.:', ':').split('/')[2] == x.url.lowerAscii().replace('.:', ':').split('/')[2]))",
            "must be different servers: the same host and port must not appear twice, even with \
             different databases",
            duplicate_nodes,
        ),
    ];

    let urls = StringField::InList("nodes", "url");
    let grammar = address::url_pattern(
        SCHEME_PATTERN,
        UserInfo::Forbidden,
        PortRequirement::Required,
        DATABASE_PATTERN,
    );
    let mismatch_message = "must be redis://host:port or rediss://host:port, including the port; \
                            set the user name in credentialsSecretRef.username, not in the URL";
    rules.extend(address::rules(urls, grammar, mismatch_message));

    let has_one_scheme = urls.all(StartsWith("rediss://")) | urls.all(!StartsWith("rediss://"));
    let mixed_message =
        "must all be rediss:// or all be redis://, because the password is sent to every node";
    rules.push(ValidationRule::new("nodes", has_one_scheme, mixed_message));

    let tls_uses_rediss = !has("tls") | urls.all(StartsWith("rediss://"));
    rules.extend([
        ValidationRule::duration_within("nodeTimeout", 1..=10 * SECOND),
        ValidationRule::new("tls", tls_uses_rediss, "requires rediss:// URLs").forbidden(),
        ValidationRule::duration_within("keepTokens", KEEP_TOKENS_RANGE),
    ]);

    rules
}

fn nodes(redlock: &Value) -> impl Iterator<Item = &Value> {
    redlock["nodes"].as_array().into_iter().flatten()
}

/// Returns the positions of the nodes whose host and port already occur earlier in the list.
fn duplicate_nodes(redlock: &Value) -> Vec<String> {
    let mut seen = BTreeSet::new();
    nodes(redlock)
        .enumerate()
        .filter_map(|(index, node)| {
            // `redis://host:port/0` splits into the scheme, an empty string, and then `host:port`.
            let host_port = node["url"].as_str()?.split('/').nth(2)?;
            let server = host_port.to_ascii_lowercase().replace(".:", ":");
            (!seen.insert(server)).then(|| format!("[{index}].url"))
        })
        .collect()
}
