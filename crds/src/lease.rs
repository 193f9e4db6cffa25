//! `spec.lease`: how long leases last and how they are renewed.

use pawl_lock::Ttl;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiDuration;
use crate::duration::{HOUR, MINUTE, SECOND};
use crate::rule::ValidationRule;
use crate::rule::condition::{has, not_longer_than, not_shorter_than};

const MIN_TTL_MILLIS: u64 = Ttl::MIN.as_millis() as u64;

/// Who renews a lease, unless the caller specifies otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum RenewMode {
    /// The sidecar renews the lease until it is released or reaches `maxHold` or `idle`.
    #[default]
    Auto,
    /// The application renews the lease with `POST /v1/leases/{leaseId}/renew`.
    Manual,
}

/// How long leases last and how they are renewed. All times are durations such as `250ms`, `10s` or
/// `1h30m`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct LeaseSpec {
    /// Time to live of a lease if the caller does not specify one. If the holder crashes, the key
    /// becomes free this long after the last renewal. 100ms to 1h, and at most `maxTtl`. Some
    /// backends have a higher minimum: 1s for etcd and zookeeper, 5s for kubernetes and bucket.
    /// Default 10s.
    pub ttl: ApiDuration,
    /// Maximum time to live that a caller may request. After a failover or a restore, some backends
    /// grant nothing for this long. Between `ttl` and 1h. Default 1m.
    pub max_ttl: ApiDuration,
    /// Who renews a lease if the caller does not specify it. With Auto, the sidecar renews every
    /// third of the ttl, until the lease is released or reaches `maxHold` or `idle`. With Manual,
    /// the application renews. Default Auto.
    pub renew: RenewMode,
    /// Maximum lifetime of a lease, including renewals. After this time the lease expires, even if
    /// it is in use or has an open event stream. Between `ttl` and 24h. If unset, there is no
    /// limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_hold: Option<ApiDuration>,
    /// Minimum time for which a key stays locked after an exclusive lease was granted, even if the
    /// lease is released earlier. A shorter ttl is raised to cover it. At most `maxTtl`. If
    /// unset, there is no minimum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_hold: Option<ApiDuration>,
    /// Delay before a key is granted again after its holder was lost, so that the lost holder's
    /// in-flight writes can arrive first. It also applies after a stream has closed without a
    /// release, and after a release with `gaveUp`. 0s to 10m. Default 0s (no delay).
    pub lock_delay: ApiDuration,
    /// How long a sidecar keeps holding an idle key at the backend after the key's last lease has
    /// ended, so that the next lease needs no round trip. A sidecar retains a key only if it has
    /// reacquired it within this time, and only while no other sidecar wants it. 0s to 1m.
    /// Default 1s.
    pub retain: ApiDuration,
    /// The sidecar stops renewing a lease when no request has referred to it for this long, because
    /// the application has probably died or hung. This does not apply while the lease has an open
    /// event stream. 1s to 24h, and at most `maxHold`. If unset, the limit is 10m for a lease
    /// without `maxHold`, and other leases have no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle: Option<ApiDuration>,
}

impl Default for LeaseSpec {
    fn default() -> Self {
        Self {
            ttl: ApiDuration::from_secs(10),
            max_ttl: ApiDuration::from_secs(60),
            renew: RenewMode::Auto,
            max_hold: None,
            min_hold: None,
            lock_delay: ApiDuration::ZERO,
            retain: ApiDuration::from_secs(1),
            idle: None,
        }
    }
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    vec![
        ValidationRule::duration_within("ttl", MIN_TTL_MILLIS..=HOUR),
        ValidationRule::duration_within("maxTtl", MIN_TTL_MILLIS..=HOUR),
        ValidationRule::duration_within("maxHold", MIN_TTL_MILLIS..=24 * HOUR),
        ValidationRule::duration_within("lockDelay", 0..=10 * MINUTE),
        ValidationRule::duration_within("retain", 0..=MINUTE),
        ValidationRule::duration_within("idle", SECOND..=24 * HOUR),
        ValidationRule::new(
            "ttl",
            not_longer_than("ttl", "maxTtl"),
            "must not be longer than lease.maxTtl",
        ),
        ValidationRule::new(
            "maxHold",
            !has("maxHold") | not_shorter_than("maxHold", "ttl"),
            "must not be shorter than lease.ttl",
        ),
        ValidationRule::new(
            "minHold",
            !has("minHold") | not_longer_than("minHold", "maxTtl"),
            "must not be longer than lease.maxTtl",
        ),
        ValidationRule::new(
            "idle",
            !has("idle") | !has("maxHold") | not_longer_than("idle", "maxHold"),
            "must not be longer than lease.maxHold, which would end the lease first",
        ),
    ]
}
