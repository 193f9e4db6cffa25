//! Types and reasons of a policy's conditions.
//!
//! A condition changes only on a transition. Reasons are API: dashboards and alerts match on them.

/// The policy is valid and the operator has delivered it.
pub const ACCEPTED: &str = "Accepted";
/// Every bound sidecar that reports can lock with the backend.
pub const BACKEND_READY: &str = "BackendReady";
/// Every bound sidecar uses the newest generation.
pub const PROPAGATED: &str = "Propagated";
/// All other conditions are true. Shown in the column READY.
pub const READY: &str = "Ready";

/// Declares each reason once: as a constant and as an entry of `ALL`.
macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// Reasons, by the condition they belong to.
        pub mod reasons {
            $($(#[$doc])* pub const $name: &str = $text;)*

            /// All reasons, with the names of their constants. A test compares the list with the reasons that are
            /// emitted and documented.
            pub const ALL: &[(&str, &str)] = &[$((stringify!($name), $name)),*];
        }
    };
}

reasons! {
    /// `Accepted`: the policy is valid.
    VALID = "Valid",
    /// `Accepted`: the policy breaks a rule that the installed, older definition does not have.
    INVALID = "Invalid",
    /// `Accepted`: a Secret that the policy names does not exist or lacks a key. The kubelet reports this; the operator
    /// reads no Secrets.
    SECRET_MISSING = "SecretMissing",
    /// `Accepted`: a `ConfigMap` with the needed name exists and was not created by the operator.
    CONFLICT = "Conflict",
    /// `Accepted`: the keys of a policy for Correctness would move to another server, schema or prefix.
    BACKEND_MOVED = "BackendMoved",

    /// `BackendReady`: all sidecars that report can use the backend.
    CONNECTED = "Connected",
    /// `BackendReady`: no sidecar has reported yet.
    UNKNOWN = "Unknown",
    /// `BackendReady`: no server answers at the address, or it is of another kind.
    UNREACHABLE = "Unreachable",
    /// `BackendReady`: the server refused user name or password, or the user lacks a permission.
    AUTH_FAILED = "AuthFailed",
    /// `BackendReady`: the certificate has expired, is for a different name, or was issued by an unknown authority.
    TLS_FAILED = "TlsFailed",
    /// `BackendReady`: the server may evict keys (`maxmemory-policy` other than `noeviction`).
    EVICTION_UNSAFE = "EvictionUnsafe",
    /// `BackendReady`: a transaction pooler is in front of the server, which `mode: Advisory` cannot use.
    POOLER_DETECTED = "PoolerDetected",
    /// `BackendReady`: the servers of a Postgres URL are not one cluster with one primary.
    CLUSTER_SPLIT = "ClusterSplit",
    /// `BackendReady`: too few replicas confirm, or grants do not wait for them, so a failover may lose a lock.
    REPLICAS_UNCONFIRMED = "ReplicasUnconfirmed",
    /// `BackendReady`: the server's version lacks a feature that the backend needs.
    VERSION_UNSUPPORTED = "VersionUnsupported",
    /// `BackendReady`: no quorum of nodes answers.
    QUORUM_LOST = "QuorumLost",
    /// `BackendReady`: the database, schema, table or namespace is missing, and the user may not create it.
    SCHEMA_MISSING = "SchemaMissing",
    /// `BackendReady`: etcd was restored from an older state, so nothing is granted for the longest ttl.
    ETCD_RESTORED = "EtcdRestored",
    /// `BackendReady`: the server is full (memory, connections, disk).
    BACKEND_FULL = "BackendFull",

    /// Finding: the server's clock differs from the sidecar's by an implausible amount.
    CLOCK_IMPLAUSIBLE = "ClockImplausible",
    /// Finding: waiters cannot be notified, so they learn of a free key only when they poll.
    HINTS_FORBIDDEN = "HintsForbidden",
    /// Finding: objects of unused keys cannot be removed.
    SWEEP_FORBIDDEN = "SweepForbidden",
    /// Finding: a crash of the server's machine can lose locks.
    DURABILITY_OFF = "DurabilityOff",
    /// Finding: a failover can lose locks, because no standby confirms them.
    REPLICATION_ASYNCHRONOUS = "ReplicationAsynchronous",
    /// Finding: some servers of a quorum or a cluster do not answer.
    NODES_DOWN = "NodesDown",
    /// Finding: a node of a quorum has replicas or is one.
    NODE_REPLICATED = "NodeReplicated",
    /// Finding: a node of a quorum has restarted, and counts again after `lease.maxTtl`.
    NODE_RESTARTED = "NodeRestarted",
    /// Finding: the server is the only one that has the locks.
    SERVER_ALONE = "ServerAlone",

    /// `Propagated`: every sidecar uses the newest generation.
    UP_TO_DATE = "UpToDate",
    /// `Propagated`: some sidecars still use an older generation.
    PENDING = "Pending",
    /// `Propagated`: no pod is bound.
    NO_PODS = "NoPods",
    /// `Propagated`: a bound pod has no sidecar.
    SIDECAR_MISSING = "SidecarMissing",
    /// `Propagated`: a sidecar keeps its last valid policy, because it could not load this one.
    REJECTED = "Rejected",
    /// `Propagated`: a change of the backend waits until running leases have ended.
    DRAINING = "Draining",
    /// `Propagated`: the policy waits until the leases of an earlier policy with the same name, at a different server,
    /// have ended.
    HELD_BACK = "HeldBack",

    /// `Ready`: all other conditions are true.
    READY = "Ready",
    /// `Ready`: another condition is false; the message names it.
    NOT_READY = "NotReady",
}
