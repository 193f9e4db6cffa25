//! `spec.backend.redis`: one Redis or Valkey deployment, which is standalone, managed by Sentinel,
//! or a cluster.

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS_LENGTH, PortRequirement, UserInfo};
use crate::duration::HOUR;
use crate::rule::ValidationRule;
use crate::rule::condition::{StringField, StringTest::StartsWith, has};
use crate::{ApiDuration, CredentialsSecretRef, TlsSpec};

/// Matches the optional path of a Redis URL, which is the database number.
pub(crate) const DATABASE_PATTERN: &str = "(/[0-9]{0,5})?";
pub(crate) const SCHEME_PATTERN: &str = "rediss?";
/// Matches the URL of a Unix socket. A socket path is limited to 107 bytes.
const SOCKET_URL_PATTERN: &str = "^unix:///[A-Za-z0-9_./-]{1,106}([?]db=[0-9]{1,5})?$";

/// The allowed range of `keepTokens`, in milliseconds.
///
/// All state of a key is stored together and expires together: its last token, its shared holders,
/// and the time at which its holder was lost. The latest call sets that expiry, even for state
/// written by another policy with the same `keys.prefix`. The minimum must therefore exceed any
/// policy's maximum ttl (1h) plus its maximum `lockDelay` (10m). The remaining 50 minutes allow for
/// clock changes, such as a correction of the server's clock or a failover to a replica.
pub(crate) const KEEP_TOKENS_RANGE: RangeInclusive<u64> = 2 * HOUR..=720 * HOUR;

/// What to do if the server may evict keys, which would lose locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum EvictionMode {
    /// Grant no locks while the server may evict keys.
    #[default]
    Refuse,
    /// Accept the risk, and report it in the policy's condition.
    Allow,
}

/// Whether grants pause after the server may have lost locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub enum RecoveryPauseMode {
    /// Grant no locks until those that may be lost have expired.
    Enabled,
    /// Grant locks at once.
    Disabled,
}

/// One Redis or Valkey deployment. Exactly one of `url`, `sentinel` and `cluster` must be set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RedisSpec {
    /// A standalone server: `redis://host:port/database`, or `rediss://` for TLS. The port defaults
    /// to 6379 and the database to 0. The URL may contain a user name, but no password: put that in
    /// the Secret. For a Unix socket on the sidecar's machine, use `unix:///run/redis/redis.sock`,
    /// and append `?db=number` to select another database. Up to 512 characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = MAX_ADDRESS_LENGTH))]
    pub url: Option<String>,
    /// A primary that is discovered and failed over by Redis Sentinel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<RedisSentinel>,
    /// A Redis Cluster. Each lock is stored on one of its nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<RedisCluster>,
    /// Secret with the password to authenticate with. If it has a user name too, that takes
    /// precedence over the one in the URL. Reloaded when it changes. If unset, no password is sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<CredentialsSecretRef>,
    /// TLS settings for the server. If `url` is set, it must start with `rediss://`. If `tls` is
    /// unset, a `rediss://` server is verified against the default certificate authorities.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,
    /// With CA, any certificate signed by a CA in `tls.caSecretRef` is accepted, regardless of its
    /// host name. The host name is still verified if this field or `tls.caSecretRef` is unset, or
    /// if `tls.serverName` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("enum" = ["CA"]))]
    pub tls_verify: Option<String>,
    /// Number of replicas that must confirm a lock (with WAIT) before it is granted. If fewer
    /// confirm, the lock is rolled back and the request fails with status 503. With 0, a failover
    /// may lose locks. 0 to 5. Default 0.
    #[schemars(range(min = 0, max = 5))]
    pub wait_replicas: u32,
    /// What to do if the server may evict keys, which would lose locks. This is the case unless
    /// `maxmemory-policy` is `noeviction` or `maxmemory` is 0. Refuse grants no locks, and Allow
    /// accepts the risk. Both report the problem. Default Refuse.
    pub eviction: EvictionMode,
    /// Whether to grant no locks after the server has started, failed over or been flushed, until
    /// the locks that it may have lost have expired. That takes the longest ttl in recent use, and
    /// at least `lease.ttl`. Enabled also stops locks while most Sentinels are silent. With
    /// Disabled, a key can have two holders in both cases. A user without `+info` needs Disabled.
    /// If unset, Enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "RecoveryPauseMode")]
    pub recovery_pause: Option<RecoveryPauseMode>,
    /// How long a key's last fencing token is kept after the key was last used. Tokens keep
    /// increasing even if the server's clock is set back by up to this much. For this long, each
    /// unused key occupies about 200 bytes of the server's memory. Without `cluster`, this applies
    /// only to keys whose tokens are ahead of the clock, and other keys are deleted after 15
    /// minutes. 2h to 720h. If unset, 24h.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_tokens: Option<ApiDuration>,
}

/// A primary that is discovered through Redis Sentinel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedisSentinel {
    /// Name of the primary in the Sentinels' configuration. 1 to 128 letters, digits, dots,
    /// underscores and hyphens.
    #[schemars(length(min = 1, max = 128), regex(pattern = "^[A-Za-z0-9._-]+$"))]
    pub master_name: String,
    /// Addresses of the Sentinels, as `host:port` (usually port 26379). 1 to 15 distinct addresses.
    #[schemars(
        length(min = 1, max = 15),
        inner(length(min = 1, max = MAX_ADDRESS_LENGTH)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub nodes: Vec<String>,
    /// Database number on the primary. 0 to 99999. Default 0.
    #[serde(default)]
    #[schemars(range(min = 0, max = 99_999))]
    pub database: u32,
    /// Secret with the password, and optionally the user name, for the Sentinels. If unset, no
    /// password is sent to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<CredentialsSecretRef>,
}

/// A Redis Cluster, which is discovered through its seed nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RedisCluster {
    /// Seed nodes from which the rest of the cluster is discovered, as `host:port`. 1 to 15
    /// distinct addresses.
    #[schemars(
        length(min = 1, max = 15),
        inner(length(min = 1, max = MAX_ADDRESS_LENGTH)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub nodes: Vec<String>,
}

/// The topology that a [`RedisSpec`] selects, with its settings.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum RedisTopology<'a> {
    /// A single server, with its URL.
    Standalone(&'a str),
    /// A primary that is discovered through Sentinels.
    Sentinel(&'a RedisSentinel),
    /// A Redis Cluster.
    Cluster(&'a RedisCluster),
}

impl RedisSpec {
    /// Returns the selected topology, or `None` unless exactly one is set. Always `Some` for a
    /// validated policy.
    pub fn topology(&self) -> Option<RedisTopology<'_>> {
        match (&self.url, &self.sentinel, &self.cluster) {
            (Some(url), None, None) => Some(RedisTopology::Standalone(url)),
            (None, Some(sentinel), None) => Some(RedisTopology::Sentinel(sentinel)),
            (None, None, Some(cluster)) => Some(RedisTopology::Cluster(cluster)),
            _ => None,
        }
    }

    /// Returns whether connections use TLS, because `tls` is set or the URL starts with
    /// `rediss://`.
    pub fn uses_tls(&self) -> bool {
        self.tls.is_some()
            || self
                .url
                .as_deref()
                .is_some_and(|url| url.starts_with("rediss://"))
    }
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    let mut rules = vec![ValidationRule::exactly_one_of([
        "url", "sentinel", "cluster",
    ])];

    let url = StringField::Optional("url");
    let tcp_url = address::url_pattern(
        SCHEME_PATTERN,
        UserInfo::Allowed,
        PortRequirement::Optional,
        DATABASE_PATTERN,
    );
    let mismatch_message = "must be redis://host:port/database, rediss://host:port/database or \
                            unix:///path/to/redis.sock";
    rules.extend(address::rules(
        url,
        format!("{tcp_url}|{SOCKET_URL_PATTERN}"),
        mismatch_message,
    ));

    let tls_uses_rediss = !has("tls") | url.all(StartsWith("rediss://"));
    rules.extend([
        ValidationRule::new(
            "tls",
            tls_uses_rediss,
            "requires a rediss:// URL, and is not supported with a Unix socket",
        )
        .forbidden(),
        ValidationRule::duration_within("keepTokens", KEEP_TOKENS_RANGE),
    ]);

    rules
}

/// Returns the rules for the `nodes` list of `sentinel` and `cluster`.
pub(crate) fn node_rules() -> Vec<ValidationRule> {
    let mismatch_message = "must be host:port";
    address::rules(
        StringField::List("nodes"),
        address::host_port_pattern(),
        mismatch_message,
    )
}
