//! One Redis or Valkey, in any of its three topologies.

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS, Port, User};
use crate::duration::HOUR;
use crate::rule::Rule;
use crate::rule::condition::{At, Test::StartsWith, has};
use crate::{ApiDuration, SecretRef, Tls};

/// Path of a Redis URL: the number of the database.
pub(crate) const DATABASE: &str = "(/[0-9]{0,5})?";
pub(crate) const SCHEMES: &str = "rediss?";
/// A server at a Unix socket. The system takes 107 bytes for its path.
const AT_SOCKET: &str = "^unix:///[A-Za-z0-9_./-]{1,106}([?]db=[0-9]{1,5})?$";

/// Bounds of `keepTokens`.
///
/// All that is known of a key is kept together: its last token, its shared holders, and when its holder was lost. The last call
/// sets the time for all of it, also that of another policy with the same `keys.prefix`. So the shortest time outlasts the
/// longest ttl (1h) and the longest `lockDelay` after it (10m) of any policy, and leaves 50 minutes for clocks: that of a server
/// that is corrected, or that of a replica which takes over.
pub(crate) const KEEP_TOKENS: RangeInclusive<u64> = 2 * HOUR..=720 * HOUR;

/// What to do when the server may evict keys, and so forget locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum Eviction {
    /// Grant nothing while `maxmemory-policy` is other than `noeviction`.
    #[default]
    Refuse,
    /// Take the risk; the condition says so.
    Allow,
}

/// One Redis or Valkey. Exactly one of url, sentinel and cluster says where it is.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Redis {
    /// A standalone server: redis://host:port/database, or rediss:// for TLS. Port 6379 and database 0 when left out. A
    /// user name may stand before the host, a password may not: it belongs into the Secret. For a Unix socket on the
    /// sidecar's machine: unix:///run/redis/redis.sock, with ?db=number for another database. Up to 512 characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = MAX_ADDRESS))]
    pub url: Option<String>,
    /// A primary that Redis Sentinel finds and replaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<RedisSentinel>,
    /// A Redis Cluster. A lock lies on one of its nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<RedisCluster>,
    /// Secret whose keys username (may be missing) and password are used to log in. Absent: no password. Re-read when it
    /// changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// TLS to the server. It needs a rediss:// URL; rediss:// without it verifies against the default authorities.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// How many replicas must confirm a lock (WAIT) before it is granted; with fewer it is taken back and refused with 503.
    /// 0 to 5. Default 0: none, and a failover may forget locks.
    #[schemars(range(min = 0, max = 5))]
    pub wait_replicas: u32,
    /// What to do when the server may evict keys, and so forget locks (maxmemory-policy other than noeviction): Refuse
    /// (grant nothing and say so) or Allow (take the risk and say so). Default Refuse.
    pub eviction: Eviction,
    /// How long the last fencing token of a key is kept after the key's last use. Tokens climb even if the server's clock is
    /// set back by up to this much. A key that is not used any more takes about 200 bytes of the server's memory for this
    /// long. 2h to 720h. Absent: 24h.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_tokens: Option<ApiDuration>,
}

/// A primary that Redis Sentinel finds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedisSentinel {
    /// Name of the primary, as in the Sentinels' configuration. 1 to 128 characters of letters, digits, dot,
    /// underscore and hyphen.
    #[schemars(length(min = 1, max = 128), regex(pattern = "^[A-Za-z0-9._-]+$"))]
    pub master_name: String,
    /// The Sentinels, host:port each (usually port 26379). 1 to 15, all different.
    #[schemars(
        length(min = 1, max = 15),
        inner(length(min = 1, max = MAX_ADDRESS)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub nodes: Vec<String>,
    /// Number of the database at the primary. 0 to 99999. Default 0.
    #[serde(default)]
    #[schemars(range(min = 0, max = 99_999))]
    pub database: u32,
    /// Secret whose keys username (may be missing) and password are used to log in at the Sentinels. Absent: no password
    /// there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
}

/// A Redis Cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedisCluster {
    /// Nodes to ask first for the rest of the cluster, host:port each. 1 to 15, all different.
    #[schemars(
        length(min = 1, max = 15),
        inner(length(min = 1, max = MAX_ADDRESS)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub nodes: Vec<String>,
}

/// Which of the three it is.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum RedisTopology<'a> {
    /// A URL.
    Standalone(&'a str),
    /// Found through Sentinels.
    Sentinel(&'a RedisSentinel),
    /// A cluster.
    Cluster(&'a RedisCluster),
}

impl Redis {
    /// Which of the three it is. Always `Some` in a validated policy; `None` when none or several are set.
    pub fn topology(&self) -> Option<RedisTopology<'_>> {
        match (&self.url, &self.sentinel, &self.cluster) {
            (Some(url), None, None) => Some(RedisTopology::Standalone(url)),
            (None, Some(sentinel), None) => Some(RedisTopology::Sentinel(sentinel)),
            (None, None, Some(cluster)) => Some(RedisTopology::Cluster(cluster)),
            _ => None,
        }
    }

    /// Is the connection encrypted?
    pub fn uses_tls(&self) -> bool {
        self.tls.is_some()
            || self
                .url
                .as_deref()
                .is_some_and(|url| url.starts_with("rediss://"))
    }
}

pub(crate) fn rules() -> Vec<Rule> {
    let url = At::Optional("url");
    let server = address::url(SCHEMES, User::Allowed, Port::Optional, DATABASE);
    let shape = "must be redis://host:port/database, rediss://host:port/database or unix:///path/of/the.sock";
    let tls = !has("tls") | url.all(StartsWith("rediss://"));
    let mut rules = vec![Rule::one_of(["url", "sentinel", "cluster"])];
    rules.extend(address::rules(url, format!("{server}|{AT_SOCKET}"), shape));
    rules.extend([
        Rule::new(
            "tls",
            tls,
            "needs a rediss:// URL; a Unix socket has no TLS",
        )
        .forbidden(),
        Rule::within("keepTokens", KEEP_TOKENS),
    ]);
    rules
}

/// The rules of `sentinel` and `cluster`.
pub(crate) fn node_rules() -> Vec<Rule> {
    let shape = "must be host:port each";
    address::rules(At::Each("nodes"), address::host_and_port(), shape)
}
