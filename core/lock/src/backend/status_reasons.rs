//! The reasons that a backend gives in a [`Finding`](super::Finding) or an error.
//!
//! They appear in a policy's status, where dashboards and alerts match on them. The first group
//! makes the condition `BackendReady` false, and the second one is for warnings.

/// The policy references a Secret or a key that is not available to the sidecar. Sidecars report
/// this, because the operator does not read Secrets. It can also be the reason of `Accepted`.
pub const SECRET_MISSING: &str = "SecretMissing";
/// No server responds at the address, or it is the wrong kind of server.
pub const UNREACHABLE: &str = "Unreachable";
/// The server rejected the credentials, or the user lacks a permission.
pub const AUTH_FAILED: &str = "AuthFailed";
/// The certificate has expired, is for a different name, or was issued by an unknown authority.
pub const TLS_FAILED: &str = "TlsFailed";
/// The server may evict keys (`maxmemory` with a `maxmemory-policy` other than `noeviction`).
pub const EVICTION_UNSAFE: &str = "EvictionUnsafe";
/// A transaction pooler is in front of the server, which `mode: Advisory` cannot use.
pub const POOLER_DETECTED: &str = "PoolerDetected";
/// Behind a pooler, Postgres runs the sidecar's calls at a stricter level than read committed.
pub const ISOLATION_UNSAFE: &str = "IsolationUnsafe";
/// The servers of a Postgres URL are not one cluster with one primary.
pub const CLUSTER_SPLIT: &str = "ClusterSplit";
/// The address of Redis or Postgres leads to several servers, each of which grants the same keys.
pub const INDEPENDENT_SERVERS: &str = "IndependentServers";
/// Too few replicas confirm writes, or grants do not wait for them, so a failover may lose a lock.
pub const REPLICAS_UNCONFIRMED: &str = "ReplicasUnconfirmed";
/// The server's version lacks a feature that the backend needs.
pub const VERSION_UNSUPPORTED: &str = "VersionUnsupported";
/// The server's response cannot be parsed, or is an error that the backend does not know.
pub const UNEXPECTED_RESPONSE: &str = "UnexpectedResponse";
/// Fewer than a quorum of the nodes respond.
pub const QUORUM_LOST: &str = "QuorumLost";
/// Redis Sentinels name different primaries. While one has a majority, this is only a warning.
pub const SENTINEL_DISAGREES: &str = "SentinelDisagrees";
/// The database, schema, table or namespace is missing, and the user may not create it.
pub const SCHEMA_MISSING: &str = "SchemaMissing";
/// A role that the policy does not trust controls code in the Postgres schema.
pub const SCHEMA_UNTRUSTED: &str = "SchemaUntrusted";
/// The server may have lost locks in a crash, a failover or a restore, so none is granted until
/// those have expired.
pub const RECOVERING: &str = "Recovering";
/// A bucket demands other encryption headers or a checksum, or cannot use the encryption key.
pub const WRITE_REJECTED: &str = "WriteRejected";
/// A bucket's server may ignore the preconditions of writes. With the purpose `Efficiency`, this is
/// only a warning.
pub const PRECONDITIONS_UNSAFE: &str = "PreconditionsUnsafe";
/// The server has run out of memory, connections or disk space.
pub const BACKEND_FULL: &str = "BackendFull";

/// The server's clock differs from the sidecar's by an implausible amount.
pub const CLOCK_IMPLAUSIBLE: &str = "ClockImplausible";
/// Waiters cannot be notified, so they learn of a free key only when they poll.
pub const HINTS_FORBIDDEN: &str = "HintsForbidden";
/// The records of unused keys cannot be deleted.
pub const SWEEP_FORBIDDEN: &str = "SweepForbidden";
/// The deletion of unused records keeps failing, although the server responds.
pub const SWEEP_FAILS: &str = "SweepFails";
/// A crash of the server's machine can lose locks.
pub const DURABILITY_OFF: &str = "DurabilityOff";
/// A failover can lose locks, because no standby confirms them.
pub const REPLICATION_ASYNCHRONOUS: &str = "ReplicationAsynchronous";
/// An administrator has declared that no failover of Postgres loses a commit. This is no problem.
pub const LOSSLESS: &str = "Lossless";
/// Postgres is declared lossless, although its commits wait for none of its standbys.
pub const LOSSLESS_UNSAFE: &str = "LosslessUnsafe";
/// A Postgres server does not reveal its timeline, so a former primary that still accepts writes
/// cannot be detected.
pub const TIMELINE_UNKNOWN: &str = "TimelineUnknown";
/// The open connection works, but a new one would fail, for example after a password has changed.
pub const RECONNECT_FAILS: &str = "ReconnectFails";
/// Some servers of a quorum or a cluster do not respond.
pub const NODES_DOWN: &str = "NodesDown";
/// The policy lists too few of the Sentinels to stop a sidecar that is cut off with the primary.
pub const SENTINELS_UNLISTED: &str = "SentinelsUnlisted";
/// A Redlock node has replicas or is itself a replica.
pub const NODE_REPLICATED: &str = "NodeReplicated";
/// A Redlock node has restarted, and does not count towards the quorum until `lease.maxTtl` has
/// passed.
pub const NODE_RESTARTED: &str = "NodeRestarted";
/// The locks are stored on only one server.
pub const SERVER_ALONE: &str = "ServerAlone";
