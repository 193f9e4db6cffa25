//! Pawl's Kubernetes API: [`LockPolicy`], and the names of labels and annotations on pods.
//!
//! Four things are derived from the types in this crate, so that they cannot diverge: the custom resource definition
//! (`crds/lockpolicies.pawl.dev.yaml`), its reference (`docs/policy.md`), the parser for the sidecar's directory of
//! policies, and the operator's view of the API server. The two files are golden: a test fails when they differ from
//! the types, and `make bless` regenerates them.
//!
//! # Invariants
//! - A document means the same wherever it is read. Defaults come from the `Default` impls, which also provide the
//!   schema's defaults. Bounds are checked against the generated schema. Each cross-field rule is written once, from
//!   conditions that have a CEL text and evaluate themselves, and one table of cases tests that both agree.
//! - Everything is bounded: each string has a maximum length, each list a maximum size, each number a range, so that
//!   the API server can estimate the cost of each rule.
//! - Policies contain no secrets: passwords in URLs are refused, Secrets are referred to by name, in the policy's own
//!   namespace, and no message repeats a value.
//!
//! # Must not depend on
//! A runtime, a client, a driver, or any other crate of this workspace but `pawl-lock`, whose profiles of the backends give the
//! bounds of a policy. `kube` is used without its client.

mod acquire;
mod address;
mod backend;
pub mod conditions;
mod document;
mod duration;
mod key_pattern;
mod keys;
mod lease;
mod location;
pub mod names;
mod pattern;
mod policy;
mod purpose;
mod rule;
mod schema;
mod secret;
mod sidecar;
mod status;
mod structure;
mod validate;
mod violation;

pub use acquire::{Acquire, Jitter, Order, Retry};
pub use backend::{
    Backend, BackendKind, Chosen,
    bucket::Bucket,
    etcd::Etcd,
    kubernetes::Kubernetes,
    memory::Memory,
    postgres::{Postgres, PostgresMode},
    redis::{Eviction, Redis, RedisCluster, RedisSentinel, RedisTopology},
    redlock::{Redlock, RedlockNode},
    zookeeper::Zookeeper,
};
pub use document::{MAX_DOCUMENT_BYTES, ParseError, name_of, parse};
pub use duration::ApiDuration;
pub use key_pattern::{InvalidKeyPattern, KeyPattern};
pub use keys::Keys;
pub use lease::{Lease, Renew};
pub use location::StorageLocation;
pub use policy::{LockPolicy, LockPolicySpec, is_policy_name};
pub use purpose::Purpose;
pub use secret::{SecretRef, Tls};
pub use sidecar::{Auth, Quantity, ResourceAmounts, Resources, Sidecar};
pub use status::{LockPolicyStatus, PodCounts};
pub use validate::validate;
pub use violation::Violation;
