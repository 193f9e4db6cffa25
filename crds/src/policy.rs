//! The `LockPolicy` resource, and the validation rules that span several sections of its spec.

use kube::CustomResource;
use pawl_lock::profile::{BackendProfile, SafetyClass};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::pattern::is_match;
use crate::rule::ValidationRule;
use crate::rule::condition::{RuleCondition, StringTest, equals, has, millis_at, not_equals};
use crate::{
    AcquireSpec, ApiDuration, BackendKind, BackendSpec, KeysSpec, LeaseSpec, LockPolicyStatus,
    Purpose, SidecarSpec, StorageLocation,
};

/// Which backend stores the locks, how long leases last, and which keys may be locked.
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
#[schemars(transform = crate::schema::make_structural_with_rules)]
pub struct LockPolicySpec {
    /// What is at stake if a lock ever has two holders: Efficiency (work is done twice) or
    /// Correctness (data is corrupted). Correctness requires a backend of class Safe: postgres,
    /// etcd, zookeeper, kubernetes or bucket. Default Efficiency.
    #[serde(default)]
    pub purpose: Purpose,
    /// The backend that stores the locks. Exactly one field must be set.
    pub backend: BackendSpec,
    /// How long leases last and how they are renewed.
    #[serde(default)]
    pub lease: LeaseSpec,
    /// How callers queue for a key.
    #[serde(default)]
    pub acquire: AcquireSpec,
    /// Which keys may be locked, and how many at a time.
    #[serde(default)]
    pub keys: KeysSpec,
    /// Settings of the sidecar that runs next to the application.
    #[serde(default)]
    pub sidecar: SidecarSpec,
}

/// Policy names are DNS labels, because they appear in object, volume and directory names, in URLs,
/// and in the annotation that lists a pod's policies.
const NAME_PATTERN: &str = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$";
pub(crate) const INVALID_NAME_MESSAGE: &str =
    "must be 1 to 63 lower-case letters, digits and -, starting and ending with a letter or digit";

/// Returns whether `name` is a valid policy name: a DNS label of at most 63 bytes.
pub fn is_policy_name(name: &str) -> bool {
    is_match(NAME_PATTERN, name)
}

/// Returns the CEL rule for the policy's name.
///
/// The rule cannot have a field path, because a resource's schema does not include its metadata.
/// The message names the field instead.
pub(crate) fn name_rule() -> kube::core::Rule {
    let matches = StringTest::Matches(NAME_PATTERN.into()).to_cel("self.metadata.name");
    kube::core::Rule::new(matches).message(format!("metadata.name {INVALID_NAME_MESSAGE}").as_str())
}

impl LockPolicySpec {
    /// Returns where the policy stores its keys.
    pub fn storage_location(&self) -> StorageLocation {
        StorageLocation {
            purpose: self.purpose,
            backend: self.backend.clone(),
            prefix: self.keys.prefix.clone(),
        }
    }
}

/// Returns the rules that relate different sections of the spec to each other.
pub(crate) fn rules() -> Vec<ValidationRule> {
    let quorum_write_reason = "each renewal waits for a majority's disks";
    let unless_redlock = |condition| !has("backend.redlock") | condition;

    vec![
        forbid_for_correctness(
            SafetyClass::BestEffort,
            "redis and redlock are BestEffort; use Efficiency and fencing at the resource",
        ),
        forbid_for_correctness(
            SafetyClass::Local,
            "memory excludes only callers of the same sidecar",
        ),
        ValidationRule::new(
            "acquire.order",
            !uses_backend(|profile| !profile.has_queue) | not_equals("acquire.order", "Fifo"),
            "redlock has no queue across its nodes: set acquire.order to Any",
        )
        .forbidden(),
        ValidationRule::new(
            "acquire.retry.jitter",
            unless_redlock(equals("acquire.retry.jitter", "Full")),
            "redlock needs Full: callers that split the vote must not retry together",
        )
        .forbidden(),
        ValidationRule::new(
            NODE_TIMEOUT_PATH,
            unless_redlock(!has(NODE_TIMEOUT_PATH) | is_at_most_fifth_of_ttl(NODE_TIMEOUT_PATH)),
            "must be at most a fifth of lease.ttl",
        ),
        min_ttl_rule(&BackendProfile::ETCD, quorum_write_reason),
        min_ttl_rule(&BackendProfile::ZOOKEEPER, quorum_write_reason),
        min_ttl_rule(
            &BackendProfile::KUBERNETES,
            "each renewal is a write to the API server",
        ),
        min_ttl_rule(&BackendProfile::BUCKET, "a write can take a second"),
    ]
}

const NODE_TIMEOUT_PATH: &str = "backend.redlock.nodeTimeout";

/// Returns the condition that the policy's backend has a profile that satisfies `predicate`.
fn uses_backend(predicate: impl Fn(BackendProfile) -> bool) -> RuleCondition {
    BackendKind::ALL
        .into_iter()
        .filter(|kind| predicate(kind.profile()))
        .map(|kind| has(format!("backend.{kind}")))
        .reduce(|a, b| a | b)
        .expect("the predicate matches at least one backend")
}

/// Returns a rule that forbids backends of `class` when the purpose is `Correctness`.
fn forbid_for_correctness(class: SafetyClass, reason: &str) -> ValidationRule {
    let condition =
        not_equals("purpose", "Correctness") | !uses_backend(|profile| profile.class == class);
    let requirement =
        "Correctness needs a backend of class Safe (postgres, etcd, zookeeper, kubernetes, bucket)";
    ValidationRule::new("purpose", condition, format!("{requirement}: {reason}")).forbidden()
}

/// Returns the condition that the duration at `path` is at most a fifth of `lease.ttl`.
fn is_at_most_fifth_of_ttl(path: &'static str) -> RuleCondition {
    // CEL cannot multiply durations, so add the value five times.
    let sum = vec![format!("duration(self.{path})"); 5].join(" + ");

    RuleCondition::new(format!("{sum} <= duration(self.lease.ttl)"), move |spec| {
        millis_at(spec, path).map(|time| 5 * time) <= millis_at(spec, "lease.ttl")
    })
}

/// Returns a rule that enforces the minimum `lease.ttl` of a backend.
fn min_ttl_rule(profile: &BackendProfile, reason: &str) -> ValidationRule {
    let name = profile.name;
    let min_millis = u64::from(profile.min_ttl.as_millis());
    let min_ttl = ApiDuration::from_millis(min_millis);

    let cel = format!("duration(self.lease.ttl) >= duration('{min_ttl}')");
    let is_long_enough = RuleCondition::new(cel, move |spec| {
        millis_at(spec, "lease.ttl") >= Some(min_millis)
    });

    let condition = !has(format!("backend.{name}")) | is_long_enough;
    let message = format!("must be at least {min_ttl} with {name}: {reason}");
    ValidationRule::new("lease.ttl", condition, message)
}
