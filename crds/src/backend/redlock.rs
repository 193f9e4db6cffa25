//! Several independent Redis servers that decide by majority.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::redis::{DATABASE, KEEP_TOKENS, SCHEMES};
use crate::address::{self, MAX_ADDRESS, Port, User};
use crate::duration::SECOND;
use crate::rule::Rule;
use crate::rule::condition::{At, Condition, Test::StartsWith, has};
use crate::{ApiDuration, SecretRef, Tls};

/// Independent Redis servers that decide by majority (Redlock).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Redlock {
    /// The servers: independent of each other, none a replica of another. 3 to 15, an odd number, all different.
    #[schemars(length(min = 3, max = 15), extend("x-kubernetes-list-type" = "atomic"))]
    pub nodes: Vec<RedlockNode>,
    /// How long one node may take to answer before it counts as down. 1ms to 10s, and at most a fifth of lease.ttl, since
    /// what is spent on waiting is missing from the lease. Absent: a twentieth of the ttl, between 5ms and 250ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_timeout: Option<ApiDuration>,
    /// Secret whose keys username (may be missing) and password are used to log in, the same at every node. Absent: no
    /// password. Re-read when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// TLS to every node; it needs rediss:// URLs. rediss:// without it verifies against the default authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// How long each node keeps the last fencing token of a key after the key's last use, as redis.keepTokens does. 2h to 720h.
    /// Absent: 24h.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_tokens: Option<ApiDuration>,
}

/// One of the servers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedlockNode {
    /// The server: redis://host:port/database, or rediss:// for TLS. Without user name, and with the port, so that the
    /// same server is not counted twice. Database 0 when left out. Up to 512 characters.
    #[schemars(length(min = 1, max = MAX_ADDRESS))]
    pub url: String,
}

pub(crate) fn rules() -> Vec<Rule> {
    let is_odd = Condition::new("size(self.nodes) % 2 == 1", |redlock| {
        nodes(redlock).count() % 2 == 1
    });
    let mut rules = vec![
        Rule::new(
            "nodes",
            is_odd,
            "must be an odd number of nodes, so that there is always a majority",
        ),
        // Host and port, whatever the database and the letters' case; another rule reports an address without them.
        Rule::with_faults(
            "nodes",
            "self.nodes.all(x, !x.url.contains('//') || self.nodes.exists_one(y, y.url.contains('//') && y.url.lowerAscii().split('/')[2] == x.url.lowerAscii().split('/')[2]))",
            "must be different servers: no host and port twice, also not with another database",
            repeated,
        ),
    ];
    let urls = At::EachIn("nodes", "url");
    let grammar = address::url(SCHEMES, User::Refused, Port::Required, DATABASE);
    let shape =
        "must be redis://host:port or rediss://host:port each, without user name and with the port";
    let tls = !has("tls") | urls.all(StartsWith("rediss://"));
    rules.extend(address::rules(urls, grammar, shape));
    rules.extend([
        Rule::within("nodeTimeout", 1..=10 * SECOND),
        Rule::new("tls", tls, "needs rediss:// URLs").forbidden(),
        Rule::within("keepTokens", KEEP_TOKENS),
    ]);
    rules
}

fn nodes(redlock: &Value) -> impl Iterator<Item = &Value> {
    redlock["nodes"].as_array().into_iter().flatten()
}

/// The entries whose server an earlier entry has already.
fn repeated(redlock: &Value) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let repeated = nodes(redlock).enumerate().filter_map(|(index, node)| {
        let server = node["url"].as_str()?.split('/').nth(2)?;
        (!seen.insert(server.to_ascii_lowercase())).then(|| format!("[{index}].url"))
    });
    repeated.collect()
}
