//! The `LockPolicy` resource.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::pattern::is_match;
use crate::rule::condition::StringTest;
use crate::{
    AcquireSpec, BackendSpec, KeysSpec, LeaseSpec, LockPolicyStatus, Purpose, SidecarSpec,
    StorageLocation,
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
    doc = "A LockPolicy configures locking for the pods that reference it: which backend stores \
           the locks, how long leases last, how callers queue and which keys they may lock.",
    validation = crate::policy::name_rule(),
    printcolumn(
        name = "Ready",
        type_ = "string",
        description = "Whether the policy is accepted, its backend is reachable, and every bound \
                       sidecar has loaded it",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status"
    ),
    printcolumn(
        name = "Backend",
        type_ = "string",
        description = "Backend that stores the locks",
        json_path = ".status.backend"
    ),
    printcolumn(
        name = "Order",
        type_ = "string",
        description = "Order in which waiters get a key",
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
        description = "Number of pods that are bound to the policy",
        json_path = ".status.pods.bound"
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        description = "Time since the policy was created",
        json_path = ".metadata.creationTimestamp"
    ),
    // A column shows the first match, which is the condition that `Ready` quotes.
    printcolumn(
        name = "Reason",
        type_ = "string",
        description = "Why the policy is not ready",
        json_path = ".status.conditions[?(@.status==\"False\")].reason"
    ),
    printcolumn(
        name = "Message",
        type_ = "string",
        priority = "1",
        description = "Details of the Ready condition",
        json_path = ".status.conditions[?(@.type==\"Ready\")].message"
    )
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(transform = crate::schema::make_structural_with_rules)]
pub struct LockPolicySpec {
    /// What is at stake if a lock ever has two holders: Efficiency (work is done twice) or
    /// Correctness (data is corrupted). Correctness requires a backend of class Safe: postgres,
    /// etcd, zookeeper, kubernetes or bucket (but not MinIO). Default Efficiency.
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
pub(crate) const INVALID_NAME_MESSAGE: &str = "must be 1 to 63 lower-case letters, digits or \
    hyphens, and must start and end with a letter or digit";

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
