//! Generates the faults of a round from a seed.

use std::{fmt, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use crate::history::{FaultCost, checker::GuaranteeLevel};

/// The number of sidecars that share the servers.
pub const SIDECAR_COUNT: usize = 3;

/// The sidecar that always runs this version. In a mixed run, the others run the other one.
pub(super) const CURRENT_SIDECAR: usize = 1;

/// An index that no sidecar has, for history entries that concern no particular sidecar.
pub(super) const NO_SIDECAR: usize = SIDECAR_COUNT;

/// The backend under test, with the topology of its servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackendSetup {
    /// One Redis that persists every write.
    Redis,
    /// A Redis primary and its replica, monitored by three Sentinels.
    Sentinel,
    /// A Redis Cluster of three primaries with a replica each.
    Cluster,
    /// Three Redis servers without persistence.
    Redlock,
    /// Postgres in `Advisory` mode.
    Advisory,
    /// Postgres in `Row` mode.
    Row,
    /// Postgres in `Row` mode, behind PgBouncer with transaction pooling.
    Pooled,
    /// A three-member etcd cluster.
    Etcd,
    /// An ensemble of three ZooKeeper servers.
    Zookeeper,
    /// Lease objects in a Kubernetes API server.
    Kubernetes,
    /// A SeaweedFS bucket.
    Bucket,
}

/// A fault of a sidecar, a server, the network between them, or a policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A sidecar receives SIGSTOP, and SIGCONT after more than a ttl.
    StopSidecar,
    /// A sidecar receives SIGTERM and is restarted.
    TermSidecar,
    /// A sidecar receives SIGKILL and is restarted.
    KillSidecar,
    /// A sidecar's connections to the servers are closed.
    ResetConnections,
    /// A sidecar's open connections silently discard all data from now on. New connections work.
    StallConnections,
    /// All data between a sidecar and the servers is delayed for more than a ttl, and then
    /// delivered.
    DelayTraffic,
    /// Like `DelayTraffic`, but only for the sidecar's requests.
    DelayRequests,
    /// Like `DelayTraffic`, but only for the servers' responses.
    DelayResponses,
    /// All packets between a sidecar and the servers are dropped for more than a ttl.
    DropTraffic,
    /// Like `DropTraffic`, but only for the packets that the sidecar sends.
    DropRequests,
    /// Like `DropTraffic`, but only for the packets that the servers send.
    DropResponses,
    /// The servers receive SIGSTOP, and SIGCONT after more than a ttl. With replication, only one
    /// primary is paused, and its replica takes over.
    PauseServer,
    /// All servers are killed and restarted with their data.
    RestartServer,
    /// One of several servers is killed and restarted without its data.
    WipeOneServer,
    /// All servers are killed and restarted without their data.
    WipeAllServers,
    /// All keys are deleted from the running servers, whose connections stay open.
    FlushAllServers,
    /// A sidecar is flooded with new work for more than two ttls, while its servers are slow.
    Overload,
    /// One server process receives SIGKILL and then recovers from the crash. In a cluster, the
    /// leader or a primary is killed.
    CrashServer,
    /// One of several servers is cut off from the others for more than a ttl, but still accepts
    /// clients.
    IsolateServer,
    /// The hash slots of the rounds' keys move from one Redis Cluster node to another.
    MoveSlots,
    /// A primary of a Redis Cluster is killed, and restarted with its data at a new IP address.
    MoveServer,
    /// A replica that lacks the latest writes replaces its primary, while the policies do not wait
    /// for replicas.
    LoseWrites,
    /// An administrator terminates all sessions.
    TerminateSessions,
    /// An administrator revokes all etcd leases.
    RevokeLeases,
    /// An administrator keeps the row of a free key locked for more than a ttl.
    LockRow,
    /// The server refuses writes for a quarter of a ttl.
    RefuseWrites,
    /// A dump that lacks the latest leases is restored.
    RestoreDump,
    /// The replica lags while many acquires wait for its acknowledgement.
    DelayReplica,
    /// Two connections to a sidecar receive the same grant, and one of them is reset.
    ResetCaller,
    /// One key of a multi-key lease is deleted from the servers.
    DeleteKey,
    /// The workers do nothing for so long that the sidecars disconnect from the servers.
    GoIdle,
    /// The policies' `lease.ttl` is increased and then restored.
    ChangeTtl,
    /// The policies' `spec.backend` is edited without a move, and then restored. The next fault
    /// hits the leases that remain on the earlier connections.
    EditBackend,
    /// The policies are removed and then restored.
    RemovePolicy,
    /// The policies' `keys.prefix` is changed on one sidecar after another, and then restored.
    /// Each must refuse that.
    MovePolicy,
}

/// The faults of one round, and the guarantees that must hold despite them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RoundPlan {
    /// The seed for the choice of faults and for the workers' operations.
    pub seed: u64,
    /// The guarantees that the history is checked for.
    pub level: GuaranteeLevel,
    /// The faults, in the order in which they are injected.
    pub faults: Vec<Fault>,
}

impl RoundPlan {
    /// Generates a round in which the servers keep their data, so that all guarantees must hold. It
    /// has the faults that the backend must tolerate, in random order.
    pub fn strict(backend: BackendSetup, seed: u64) -> Self {
        // With Kubernetes the ttl is five seconds. Each fault therefore takes longer, so the round
        // is limited to a few of them.
        let max_faults = if backend == BackendSetup::Kubernetes {
            5
        } else {
            usize::MAX
        };
        let mut plan = Self::generate(
            seed,
            GuaranteeLevel::Exclusion,
            backend.tolerated_faults(),
            max_faults,
        );

        // The flood comes first, so that no earlier fault excuses a lease that is lost during it.
        plan.faults.sort_by_key(|fault| *fault != Fault::Overload);

        // This fault takes longer than all others together, so only every fourth round has it.
        if seed.is_multiple_of(4) {
            plan.faults.insert(plan.faults.len() / 2, Fault::GoIdle);
        }

        // This one comes last, so that no failover hides its effect.
        if backend == BackendSetup::Cluster {
            plan.faults.push(Fault::MoveServer);
        }
        plan
    }

    /// Generates a round with a single fault that is allowed to break some guarantees: the servers
    /// lose data. Returns `None` if the backend has no such fault for this seed.
    pub fn lossy(backend: BackendSetup, seed: u64) -> Option<Self> {
        // A Redlock node cannot tell a flush.
        let after_loss = if backend == BackendSetup::Redlock {
            GuaranteeLevel::Tokens
        } else {
            GuaranteeLevel::OneHolder
        };

        let (level, fault) = match (backend, seed % 4) {
            (BackendSetup::Redis | BackendSetup::Redlock, 0) => (after_loss, Fault::WipeAllServers),
            (BackendSetup::Redis | BackendSetup::Redlock, 2) => {
                (after_loss, Fault::FlushAllServers)
            }
            (BackendSetup::Sentinel | BackendSetup::Cluster, _) => (after_loss, Fault::LoseWrites),
            _ => return None,
        };
        Some(Self::generate(seed, level, vec![fault], 1))
    }

    fn generate(
        seed: u64,
        level: GuaranteeLevel,
        mut faults: Vec<Fault>,
        max_faults: usize,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        faults.shuffle(&mut rng);
        faults.truncate(max_faults);

        // Each network fault takes longer than a ttl, so a round has only one for each direction,
        // which either delays or drops the traffic.
        for fault in &mut faults {
            *fault = match *fault {
                Fault::DelayTraffic if rng.random() => Fault::DropTraffic,
                Fault::DelayRequests if rng.random() => Fault::DropRequests,
                Fault::DelayResponses if rng.random() => Fault::DropResponses,
                other => other,
            };
        }

        Self {
            seed,
            level,
            faults,
        }
    }
}

impl BackendSetup {
    /// Every backend that the nemesis can test.
    pub const ALL: [Self; 11] = [
        Self::Redis,
        Self::Sentinel,
        Self::Cluster,
        Self::Redlock,
        Self::Advisory,
        Self::Row,
        Self::Pooled,
        Self::Etcd,
        Self::Zookeeper,
        Self::Kubernetes,
        Self::Bucket,
    ];

    /// Returns whether the backend's policies have the purpose `Efficiency` rather than
    /// `Correctness`.
    pub const fn is_best_effort(self) -> bool {
        matches!(
            self,
            Self::Redis | Self::Sentinel | Self::Cluster | Self::Redlock
        )
    }

    /// Returns the name that selects the backend in `make nemesis BACKEND=…`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
            Self::Redlock => "redlock",
            Self::Advisory => "advisory",
            Self::Row => "row",
            Self::Pooled => "pooled",
            Self::Etcd => "etcd",
            Self::Zookeeper => "zookeeper",
            Self::Kubernetes => "kubernetes",
            Self::Bucket => "bucket",
        }
    }

    /// Returns the `lease.ttl` of the backend's policies.
    pub const fn ttl(self) -> Duration {
        match self {
            Self::Kubernetes | Self::Bucket => Duration::from_secs(5),
            // A call may wait half a second for replicas, so it takes longer to detect an
            // unresponsive connection.
            Self::Sentinel | Self::Cluster => Duration::from_secs(3),
            _ => Duration::from_secs(2),
        }
    }

    /// Returns the `lease.maxTtl` of the backend's policies.
    pub const fn max_ttl(self) -> Duration {
        match self {
            // In a lock record, a hold must be able to last much longer than a queue entry.
            Self::Etcd | Self::Zookeeper | Self::Kubernetes | Self::Bucket => {
                Duration::from_secs(7)
            }
            _ => Duration::from_secs(4),
        }
    }

    /// Returns how long a free permit may stay unused while somebody waits for it.
    pub const fn max_permit_gap(self) -> Duration {
        match self {
            // A waiter finds both the gate and the permit by polling.
            Self::Bucket => Duration::from_secs(3),
            _ => Duration::from_millis(1_200),
        }
    }

    /// Returns the faults under which the backend must keep all guarantees.
    fn tolerated_faults(self) -> Vec<Fault> {
        use Fault::{
            ChangeTtl, CrashServer, DelayReplica, DelayRequests, DelayResponses, DelayTraffic,
            DeleteKey, EditBackend, IsolateServer, KillSidecar, LockRow, MovePolicy, MoveSlots,
            Overload, PauseServer, RefuseWrites, RemovePolicy, ResetCaller, ResetConnections,
            RestartServer, RestoreDump, RevokeLeases, StallConnections, StopSidecar, TermSidecar,
            TerminateSessions, WipeOneServer,
        };

        let mut faults = vec![
            StopSidecar,
            TermSidecar,
            KillSidecar,
            ResetConnections,
            StallConnections,
            DelayTraffic,
            DelayRequests,
            DelayResponses,
            PauseServer,
            ChangeTtl,
            RemovePolicy,
            Overload,
        ];

        faults.extend_from_slice(match self {
            Self::Redis => &[
                RestartServer,
                TerminateSessions,
                DeleteKey,
                ResetCaller,
                EditBackend,
            ],
            Self::Sentinel => &[
                DelayReplica,
                RestartServer,
                TerminateSessions,
                DeleteKey,
                CrashServer,
                IsolateServer,
            ],
            Self::Cluster => &[
                RestartServer,
                TerminateSessions,
                DeleteKey,
                CrashServer,
                MoveSlots,
            ],
            Self::Redlock => &[WipeOneServer, TerminateSessions, DeleteKey, EditBackend],
            Self::Advisory | Self::Row | Self::Pooled => &[
                RestartServer,
                TerminateSessions,
                CrashServer,
                MovePolicy,
                LockRow,
                RefuseWrites,
                RestoreDump,
                EditBackend,
            ],
            Self::Etcd => &[RestartServer, CrashServer, IsolateServer, RevokeLeases],
            Self::Zookeeper => &[RestartServer, CrashServer, IsolateServer, MovePolicy],
            Self::Kubernetes | Self::Bucket => &[RestartServer, MovePolicy],
        });
        faults
    }
}

impl Fault {
    /// Returns whether the fault affects only one sidecar rather than all of them.
    pub const fn is_local(self) -> bool {
        matches!(
            self,
            Self::StopSidecar
                | Self::TermSidecar
                | Self::KillSidecar
                | Self::ResetConnections
                | Self::StallConnections
                | Self::DelayTraffic
                | Self::DelayRequests
                | Self::DelayResponses
                | Self::DropTraffic
                | Self::DropRequests
                | Self::DropResponses
        )
    }

    /// Returns the most that the fault may cost, for leases with a ttl of 2 s or more.
    pub const fn cost(self) -> FaultCost {
        match self {
            Self::ResetCaller | Self::GoIdle | Self::ChangeTtl | Self::EditBackend => {
                FaultCost::Nothing
            }
            // The first three lose the calls in flight, and the others make calls wait.
            Self::ResetConnections
            | Self::StallConnections
            | Self::TerminateSessions
            | Self::LockRow
            | Self::DelayReplica
            | Self::Overload
            | Self::MoveSlots => FaultCost::Time,
            _ => FaultCost::Leases,
        }
    }
}

impl fmt::Display for BackendSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
