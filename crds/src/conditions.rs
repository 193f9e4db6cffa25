//! The types and reasons of a policy's status conditions.
//!
//! A condition is updated only when the state that it describes changes. Reasons are part of the
//! API, because dashboards and alerts match on them.
//!
//! A pod and its sidecar are *bound* to a policy if the pod lists it in the annotation
//! [`crate::names::annotations::POLICIES`].

/// The policy is valid and the operator has delivered it.
pub const ACCEPTED: &str = "Accepted";
/// Every bound sidecar that has reported can acquire locks from the backend.
pub const BACKEND_READY: &str = "BackendReady";
/// Every bound sidecar uses the latest generation of the policy.
pub const PROPAGATED: &str = "Propagated";
/// All other conditions are true. Displayed in the READY column.
pub const READY: &str = "Ready";

/// Declares each reason as a constant, and lists it in `ALL`.
macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// The reasons of conditions and of health check findings, grouped by condition.
        pub mod reasons {
            $($(#[$doc])* pub const $name: &str = $text;)*

            /// Every reason, as a pair of constant name and value. A test compares this list with
            /// the reasons that are emitted and documented.
            pub const ALL: &[(&str, &str)] = &[$((stringify!($name), $name)),*];
        }
    };
}

reasons! {
    /// `Accepted`: the policy is valid.
    VALID = "Valid",
    /// `Accepted`: the policy violates a rule that the installed CRD does not enforce, because the
    /// CRD is older than the operator.
    INVALID = "Invalid",
    /// `Accepted` or `BackendReady`: the policy references a Secret or a key that is not available
    /// to the sidecar. Sidecars report this reason, because the operator does not read Secrets.
    SECRET_MISSING = "SecretMissing",
    /// `Accepted`: a `ConfigMap` with the required name already exists, and the operator did not
    /// create it.
    CONFLICT = "Conflict",
    /// `Accepted`: the change would move the keys of a `Correctness` policy to another server,
    /// schema or prefix.
    BACKEND_MOVED = "BackendMoved",

    /// `BackendReady`: every sidecar that has reported can use the backend.
    CONNECTED = "Connected",
    /// `BackendReady`: no sidecar has reported yet.
    UNKNOWN = "Unknown",
    /// `BackendReady`: no server responds at the address, or it is the wrong kind of server.
    UNREACHABLE = "Unreachable",
    /// `BackendReady`: the server rejected the credentials, or the user lacks a permission.
    AUTH_FAILED = "AuthFailed",
    /// `BackendReady`: the certificate has expired, is for a different name, or was issued by an
    /// unknown authority.
    TLS_FAILED = "TlsFailed",
    /// `BackendReady`: the server may evict keys (`maxmemory-policy` other than `noeviction`).
    EVICTION_UNSAFE = "EvictionUnsafe",
    /// `BackendReady`: a transaction pooler is in front of the server, which `mode: Advisory`
    /// cannot use.
    POOLER_DETECTED = "PoolerDetected",
    /// `BackendReady`: the servers of a Postgres URL are not one cluster with one primary.
    CLUSTER_SPLIT = "ClusterSplit",
    /// `BackendReady`: too few replicas confirm writes, or grants do not wait for them, so a
    /// failover may lose a lock.
    REPLICAS_UNCONFIRMED = "ReplicasUnconfirmed",
    /// `BackendReady`: the server's version lacks a feature that the backend needs.
    VERSION_UNSUPPORTED = "VersionUnsupported",
    /// `BackendReady`: fewer than a quorum of the nodes respond.
    QUORUM_LOST = "QuorumLost",
    /// `BackendReady`: the database, schema, table or namespace is missing, and the user may not
    /// create it.
    SCHEMA_MISSING = "SchemaMissing",
    /// `BackendReady`: the server may have lost locks in a crash, a failover or a restore, so none
    /// is granted until those have expired.
    RECOVERING = "Recovering",
    /// `BackendReady`: a bucket demands other encryption headers or a checksum, or cannot use the
    /// encryption key.
    WRITE_REJECTED = "WriteRejected",
    /// `BackendReady`: the server has run out of memory, connections or disk space.
    BACKEND_FULL = "BackendFull",

    /// Finding: the server's clock differs from the sidecar's by an implausible amount.
    CLOCK_IMPLAUSIBLE = "ClockImplausible",
    /// Finding: waiters cannot be notified, so they learn of a free key only when they poll.
    HINTS_FORBIDDEN = "HintsForbidden",
    /// Finding: the records of unused keys cannot be deleted.
    SWEEP_FORBIDDEN = "SweepForbidden",
    /// Finding: a crash of the server's machine can lose locks.
    DURABILITY_OFF = "DurabilityOff",
    /// Finding: a failover can lose locks, because no standby confirms them.
    REPLICATION_ASYNCHRONOUS = "ReplicationAsynchronous",
    /// Finding: a Postgres server does not reveal its timeline, so a former primary that still
    /// accepts writes cannot be detected.
    TIMELINE_UNKNOWN = "TimelineUnknown",
    /// Finding: some servers of a quorum or a cluster do not respond.
    NODES_DOWN = "NodesDown",
    /// Finding: a Redlock node has replicas or is itself a replica.
    NODE_REPLICATED = "NodeReplicated",
    /// Finding: a Redlock node has restarted, and does not count towards the quorum until
    /// `lease.maxTtl` has passed.
    NODE_RESTARTED = "NodeRestarted",
    /// Finding: the locks are stored on only one server.
    SERVER_ALONE = "ServerAlone",

    /// `Propagated`: every sidecar uses the latest generation.
    UP_TO_DATE = "UpToDate",
    /// `Propagated`: some sidecars still use an older generation.
    PENDING = "Pending",
    /// `Propagated`: no pod is bound.
    NO_PODS = "NoPods",
    /// `Propagated`: a bound pod has no sidecar.
    SIDECAR_MISSING = "SidecarMissing",
    /// `Propagated`: a sidecar could not load this generation, and still uses the last valid one.
    REJECTED = "Rejected",
    /// `Propagated`: a backend change is waiting for the active leases to end.
    DRAINING = "Draining",
    /// `Propagated`: an earlier policy had the same name but used a different server, and this
    /// policy is waiting for the earlier one's leases to end.
    HELD_BACK = "HeldBack",

    /// `Ready`: all other conditions are true.
    READY = "Ready",
    /// `Ready`: another condition is not true. The message names that condition.
    NOT_READY = "NotReady",
}
