//! `LockPolicy`: the resource, its spec, and the rules between the fields of the spec.

use kube::CustomResource;
use pawl_lock::profile::{Class, Profile};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backend::min_ttl;
use crate::rule::{Rule, Ruled};
use crate::violation::Violation;
use crate::{
    Acquire, Backend, BackendKind, Chosen, Jitter, Keys, Lease, LockPolicyStatus, Order, Place,
    Purpose, Sidecar,
};

/// The backend that keeps the locks, how long leases live, and which keys may be locked.
#[derive(CustomResource, Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "pawl.dev",
    version = "v1alpha1",
    kind = "LockPolicy",
    plural = "lockpolicies",
    shortname = "lp",
    category = "pawl",
    namespaced,
    status = "LockPolicyStatus",
    derive = "PartialEq",
    doc = "A LockPolicy says which backend keeps the locks of the pods that name it, how long leases live, how callers queue and which keys they may lock.",
    validation = crate::policy::name_rule(),
    printcolumn(
        name = "Ready",
        type_ = "string",
        description = "Accepted, backend reachable, and known to every bound sidecar",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status"
    ),
    printcolumn(
        name = "Backend",
        type_ = "string",
        description = "Where the locks are kept",
        json_path = ".status.backend"
    ),
    printcolumn(
        name = "Order",
        type_ = "string",
        description = "The order of service for a key",
        json_path = ".spec.acquire.order"
    ),
    printcolumn(
        name = "TTL",
        type_ = "string",
        description = "Default time to live of a lease",
        json_path = ".spec.lease.ttl"
    ),
    printcolumn(
        name = "Pods",
        type_ = "integer",
        description = "Pods that are bound to the policy",
        json_path = ".status.pods.bound"
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        description = "Time since the policy was created",
        json_path = ".metadata.creationTimestamp"
    )
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = LockPolicySpec::all_cel_rules()), transform = crate::schema::tidy)]
pub struct LockPolicySpec {
    /// The cost of a second holder of a lock: Efficiency (work is done twice) or Correctness (data is damaged).
    /// Correctness needs a backend of class Safe: postgres, etcd, zookeeper, kubernetes or bucket. Default Efficiency.
    #[serde(default)]
    pub purpose: Purpose,
    /// The backend that keeps the locks. Exactly one field is set.
    pub backend: Backend,
    /// How long leases live and how they are renewed.
    #[serde(default)]
    pub lease: Lease,
    /// How callers queue for a key.
    #[serde(default)]
    pub acquire: Acquire,
    /// Which keys may be locked, and how many at a time.
    #[serde(default)]
    pub keys: Keys,
    /// Settings of the sidecar beside the application.
    #[serde(default)]
    pub sidecar: Sidecar,
}

/// The names of policies are DNS labels, because they are used in object, volume and directory names, in URLs, and in
/// the annotation that lists policies.
pub(crate) const NAME: &str = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$";
pub(crate) const NAME_MESSAGE: &str =
    "must be 1 to 63 lower-case letters, digits and -, starting and ending with a letter or digit";

/// Whether a policy may have this name: a DNS label of at most 63 bytes.
pub fn is_policy_name(name: &str) -> bool {
    regex_lite::Regex::new(NAME).is_ok_and(|pattern| pattern.is_match(name))
}

/// The rule has no path, because the schema of a resource does not include its metadata. So the message names the
/// field.
pub(crate) fn name_rule() -> kube::core::Rule {
    let matches = format!("self.metadata.name.matches({})", crate::rule::quote(NAME));
    kube::core::Rule::new(matches).message(format!("metadata.name {NAME_MESSAGE}").as_str())
}

impl LockPolicySpec {
    /// The violations in this value and in all values below it.
    pub(crate) fn all_broken(&self, path: &str) -> Vec<Violation> {
        let Self {
            purpose: _,
            backend,
            lease,
            acquire,
            keys,
            sidecar,
        } = self;
        let mut broken = self.broken(path);
        broken.extend(backend.all_broken(&format!("{path}.backend")));
        broken.extend(lease.broken(&format!("{path}.lease")));
        broken.extend(acquire.broken(&format!("{path}.acquire")));
        broken.extend(acquire.retry.broken(&format!("{path}.acquire.retry")));
        broken.extend(keys.broken(&format!("{path}.keys")));
        if let Some(resources) = &sidecar.resources {
            broken.extend(resources.broken(&format!("{path}.sidecar.resources")));
        }
        broken
    }

    /// The rules for a document and the rules for a change.
    fn all_cel_rules() -> Vec<kube::core::Rule> {
        let mut rules = Self::cel_rules();
        rules.extend(crate::place::cel_rules().into_iter().map(Into::into));
        rules
    }

    /// Where the policy stores its keys.
    pub fn place(&self) -> Place {
        Place {
            purpose: self.purpose,
            backend: self.backend.clone(),
            prefix: self.keys.prefix.clone(),
        }
    }

    fn kind(&self) -> Option<BackendKind> {
        self.backend.chosen().map(Chosen::kind)
    }
}

impl Ruled for LockPolicySpec {
    fn rules() -> Vec<Rule<Self>> {
        let mut rules = purpose_rules();
        rules.extend(redlock_rules());
        rules.extend(ttl_floors());
        rules
    }
}

fn purpose_rules() -> Vec<Rule<LockPolicySpec>> {
    let right = |class: Class| {
        move |spec: &LockPolicySpec| {
            spec.purpose != Purpose::Correctness
                || spec.kind().is_none_or(|kind| kind.profile().class != class)
        }
    };
    vec![
        Rule::new(
            "purpose",
            "self.purpose != 'Correctness' || !(has(self.backend.redis) || has(self.backend.redlock))",
            "Correctness needs a backend of class Safe (postgres, etcd, zookeeper, kubernetes, bucket): redis and redlock are BestEffort; use Efficiency and fencing at the resource",
            right(Class::BestEffort),
        )
        .forbidden(),
        Rule::new(
            "purpose",
            "self.purpose != 'Correctness' || !has(self.backend.memory)",
            "Correctness needs a backend of class Safe (postgres, etcd, zookeeper, kubernetes, bucket): memory excludes only callers of the same sidecar",
            right(Class::Local),
        )
        .forbidden(),
    ]
}

fn redlock_rules() -> Vec<Rule<LockPolicySpec>> {
    let is_redlock = |spec: &LockPolicySpec| spec.backend.redlock.is_some();
    let is_queued = |spec: &LockPolicySpec| spec.kind().is_none_or(|kind| kind.profile().is_queued);
    vec![
        Rule::new(
            "acquire.order",
            "!has(self.backend.redlock) || self.acquire.order != 'Fifo'",
            "redlock has no queue across its nodes: set acquire.order to Any",
            move |spec: &LockPolicySpec| is_queued(spec) || spec.acquire.order != Order::Fifo,
        )
        .forbidden(),
        Rule::new(
            "acquire.retry.jitter",
            "!has(self.backend.redlock) || self.acquire.retry.jitter == 'Full'",
            "redlock needs Full: callers that split the vote must not retry together",
            move |spec: &LockPolicySpec| {
                !is_redlock(spec) || spec.acquire.retry.jitter == Jitter::Full
            },
        )
        .forbidden(),
        // CEL cannot multiply durations.
        Rule::new(
            "backend.redlock.nodeTimeout",
            "!has(self.backend.redlock) || !has(self.backend.redlock.nodeTimeout) || duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) <= duration(self.lease.ttl)",
            "must be at most a fifth of lease.ttl",
            |spec: &LockPolicySpec| {
                let timeout = spec
                    .backend
                    .redlock
                    .as_ref()
                    .and_then(|redlock| redlock.node_timeout);
                timeout.is_none_or(|timeout| timeout.as_millis() * 5 <= spec.lease.ttl.as_millis())
            },
        ),
    ]
}

/// The shortest `lease.ttl` of each backend whose profile has one of its own.
fn ttl_floors() -> [Rule<LockPolicySpec>; 4] {
    let disks = "each renewal waits for a majority's disks";
    let floors = [
        (Profile::ETCD, disks),
        (Profile::ZOOKEEPER, disks),
        (
            Profile::KUBERNETES,
            "each renewal is a write to the API server",
        ),
        (Profile::BUCKET, "a write can take a second"),
    ];
    floors.map(|(profile, reason)| {
        let (name, least) = (profile.name, min_ttl(&profile));
        Rule::new(
            "lease.ttl",
            format!("!has(self.backend.{name}) || duration(self.lease.ttl) >= duration('{least}')"),
            format!("must be at least {least} with {name}: {reason}"),
            move |spec: &LockPolicySpec| {
                spec.kind().is_none_or(|kind| kind.as_str() != name) || spec.lease.ttl >= least
            },
        )
    })
}
