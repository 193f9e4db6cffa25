//! `spec.lease`: how long leases live and how they are renewed.

use pawl_lock::Ttl;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiDuration;
use crate::duration::{HOUR, MINUTE, SECOND};
use crate::rule::Rule;
use crate::rule::condition::{has, not_longer, not_shorter};

const MIN_TTL: u64 = Ttl::MIN.as_millis() as u64;

/// The default for the renewal of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum Renew {
    /// The sidecar renews, until release, `maxHold` or `idle`.
    #[default]
    Auto,
    /// The application renews, with `POST /v1/leases/{leaseId}/renew`.
    Manual,
}

/// How long leases live and how they are renewed. All times are durations such as `250ms`, `10s` or `1h30m`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Lease {
    /// Time to live of a lease when the caller does not say: after a crash of the holder the key is free again this
    /// long after the last renewal. 100ms to 1h, at most maxTtl. Some backends have a higher minimum: etcd 1s,
    /// kubernetes 5s. Default 10s.
    pub ttl: ApiDuration,
    /// Longest time to live that a caller may ask for. ttl to 1h. Default 5m.
    pub max_ttl: ApiDuration,
    /// Default for the renewal of a lease: Auto (the sidecar, every third of the ttl, until release,
    /// maxHold or idle) or Manual (the application). Default Auto.
    pub renew: Renew,
    /// Maximum lifetime of a lease, including renewals; then it ends even if it is in use or an event stream holds it.
    /// ttl to 24h. Absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_hold: Option<ApiDuration>,
    /// Time after the grant of an exclusive lease for which its key stays closed, even after a release. It raises a
    /// shorter ttl. At most maxTtl. Absent: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_hold: Option<ApiDuration>,
    /// Pause before a key is granted again after its holder was lost (not after a release), so that writes of the lost
    /// holder that are still in flight can arrive first. 0s to 10m. Default 0s: none.
    pub lock_delay: ApiDuration,
    /// How long a sidecar keeps an idle key at the backend after its last lease has ended, so that the next lease of
    /// the key needs no round trip. It does so only for a key that it acquired again within this time, and only while
    /// no other sidecar wants the key. 0s to 1m. Default 1s.
    pub retain: ApiDuration,
    /// A lease that the sidecar renews is no longer renewed when no call has named it for this long, because the
    /// application has probably died or hangs. Does not apply while an event stream of the lease is open, or the process
    /// that it is bound to runs. 1s to 24h, at most maxHold. Absent: 10m for a lease without maxHold, else no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle: Option<ApiDuration>,
}

impl Default for Lease {
    fn default() -> Self {
        Self {
            ttl: ApiDuration::from_secs(10),
            max_ttl: ApiDuration::from_secs(300),
            renew: Renew::Auto,
            max_hold: None,
            min_hold: None,
            lock_delay: ApiDuration::ZERO,
            retain: ApiDuration::from_secs(1),
            idle: None,
        }
    }
}

pub(crate) fn rules() -> Vec<Rule> {
    vec![
        Rule::within("ttl", MIN_TTL..=HOUR),
        Rule::within("maxTtl", MIN_TTL..=HOUR),
        Rule::within("maxHold", MIN_TTL..=24 * HOUR),
        Rule::within("lockDelay", 0..=10 * MINUTE),
        Rule::within("retain", 0..=MINUTE),
        Rule::within("idle", SECOND..=24 * HOUR),
        Rule::new(
            "ttl",
            not_longer("ttl", "maxTtl"),
            "must not be longer than lease.maxTtl",
        ),
        Rule::new(
            "maxHold",
            !has("maxHold") | not_shorter("maxHold", "ttl"),
            "must not be shorter than lease.ttl",
        ),
        Rule::new(
            "minHold",
            !has("minHold") | not_longer("minHold", "maxTtl"),
            "must not be longer than lease.maxTtl",
        ),
        Rule::new(
            "idle",
            !has("idle") | !has("maxHold") | not_longer("idle", "maxHold"),
            "must not be longer than lease.maxHold, which ends the lease first",
        ),
    ]
}
