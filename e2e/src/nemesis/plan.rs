//! Generates the faults of a round from a seed.

use std::{fmt, str::FromStr, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use crate::history::judge::Level;

/// The number of sidecars that share the servers.
pub const SIDECARS: usize = 3;

/// The backend under test, with the topology of its servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backend {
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
    /// A MinIO bucket.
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
    ResetLinks,
    /// A sidecar's open connections silently discard all data from now on. New connections work.
    StallLinks,
    /// All data between a sidecar and the servers is delayed for more than a ttl, and then
    /// delivered.
    HoldLinks,
    /// Like `DelayTraffic`, but only for the sidecar's requests.
    HoldRequests,
    /// Like `DelayTraffic`, but only for the servers' responses.
    HoldAnswers,
    /// All packets between a sidecar and the servers are dropped for more than a ttl.
    LoseLinks,
    /// Like `DropTraffic`, but only for the packets that the sidecar sends.
    LoseRequests,
    /// Like `DropTraffic`, but only for the packets that the servers send.
    LoseAnswers,
    /// The servers receive SIGSTOP, and SIGCONT after more than a ttl. With replication, only one
    /// primary is paused, and its replica takes over.
    PauseServer,
    /// All servers are killed and restarted with their data.
    RestartServer,
    /// One of several servers is killed and restarted without its data.
    EmptyOneServer,
    /// All servers are killed and restarted without their data.
    EmptyServers,
    /// One server process receives SIGKILL and then recovers from the crash. In a cluster, the
    /// leader or a primary is killed.
    CrashServer,
    /// One of several servers is cut off from the others for more than a ttl, but still accepts
    /// clients.
    IsolateServer,
    /// All hash slots that contain keys move from one Redis Cluster node to another.
    MoveSlots,
    /// A replica that lacks the latest writes replaces its primary, while the policies do not wait
    /// for replicas.
    LoseWrites,
    /// An administrator terminates all sessions.
    EndSessions,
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
    ForgetKey,
    /// The policies' `lease.ttl` is increased and then restored.
    EditTimes,
    /// The policies are removed and then restored.
    RemovePolicy,
    /// The policies' `keys.prefix` is changed on one sidecar after another, and then restored.
    MovePolicy,
}

/// The faults of one round, and the guarantees that must hold despite them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The seed for the choice of faults and for the workers' operations.
    pub seed: u64,
    /// The guarantees that the history is checked for.
    pub level: Level,
    /// The faults, in the order in which they are injected.
    pub faults: Vec<Fault>,
}

impl Plan {
    /// Generates a round in which the servers keep their data, so that all guarantees must hold. It
    /// has the faults that the backend must tolerate, in random order.
    pub fn strict(backend: Backend, seed: u64) -> Self {
        // With Kubernetes the ttl is five seconds, so each fault takes longer and a round has fewer
        // of them.
        let most = if backend == Backend::Kubernetes {
            5
        } else {
            usize::MAX
        };
        Self::draw(seed, Level::Exclusion, backend.faults(), most)
    }

    /// Generates a round with a single fault that is allowed to break mutual exclusion: the servers
    /// lose data, or an `Efficiency` policy moves. Returns `None` if the backend has no such fault.
    pub fn lossy(backend: Backend, seed: u64) -> Option<Self> {
        let (level, fault) = match (backend, seed % 2) {
            (Backend::Redis | Backend::Redlock, 0) => (Level::Tokens, Fault::EmptyServers),
            (Backend::Redis | Backend::Redlock, _) => (Level::Liveness, Fault::MovePolicy),
            (Backend::Sentinel | Backend::Cluster, _) => (Level::Tokens, Fault::LoseWrites),
            _ => return None,
        };
        Some(Self::draw(seed, level, vec![fault], 1))
    }

    fn draw(seed: u64, level: Level, mut faults: Vec<Fault>, most: usize) -> Self {
        let mut dice = StdRng::seed_from_u64(seed);
        faults.shuffle(&mut dice);
        faults.truncate(most);

        // Each network fault takes longer than a ttl, so a round has only one for each direction,
        // which either delays or drops the traffic.
        for fault in &mut faults {
            *fault = match *fault {
                Fault::HoldLinks if dice.random() => Fault::LoseLinks,
                Fault::HoldRequests if dice.random() => Fault::LoseRequests,
                Fault::HoldAnswers if dice.random() => Fault::LoseAnswers,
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

impl Backend {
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

    /// Returns whether `make nemesis` runs the backend only if `BACKEND` names it. These backends
    /// either have much longer rounds, or start so many servers that they would slow down the
    /// others.
    pub const fn is_optional(self) -> bool {
        matches!(
            self,
            Self::Kubernetes | Self::Bucket | Self::Sentinel | Self::Cluster
        )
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
            Self::Kubernetes | Self::Bucket => Duration::from_secs(7),
            _ => Duration::from_secs(4),
        }
    }

    /// Returns the faults under which the backend must keep all guarantees.
    fn faults(self) -> Vec<Fault> {
        use Fault::{
            CrashServer, DelayReplica, EditTimes, EmptyOneServer, EndSessions, ForgetKey,
            HoldAnswers, HoldLinks, HoldRequests, IsolateServer, KillSidecar, LockRow, MovePolicy,
            MoveSlots, PauseServer, RefuseWrites, RemovePolicy, ResetCaller, ResetLinks,
            RestartServer, RestoreDump, RevokeLeases, StallLinks, StopSidecar, TermSidecar,
        };

        let mut faults = vec![
            StopSidecar,
            TermSidecar,
            KillSidecar,
            ResetLinks,
            StallLinks,
            HoldLinks,
            HoldRequests,
            HoldAnswers,
            PauseServer,
            EditTimes,
            RemovePolicy,
        ];

        faults.extend_from_slice(match self {
            Self::Redis => &[RestartServer, EndSessions, ForgetKey, ResetCaller],
            Self::Sentinel => &[
                DelayReplica,
                RestartServer,
                EndSessions,
                ForgetKey,
                CrashServer,
                IsolateServer,
            ],
            Self::Cluster => &[
                RestartServer,
                EndSessions,
                ForgetKey,
                CrashServer,
                MoveSlots,
            ],
            Self::Redlock => &[EmptyOneServer, EndSessions, ForgetKey],
            Self::Advisory | Self::Row | Self::Pooled => &[
                RestartServer,
                EndSessions,
                CrashServer,
                MovePolicy,
                LockRow,
                RefuseWrites,
                RestoreDump,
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
                | Self::ResetLinks
                | Self::StallLinks
                | Self::HoldLinks
                | Self::HoldRequests
                | Self::HoldAnswers
                | Self::LoseLinks
                | Self::LoseRequests
                | Self::LoseAnswers
        )
    }

    /// Returns whether leases with a ttl of 2 s or more must survive the fault.
    pub const fn is_harmless(self) -> bool {
        matches!(
            self,
            Self::ResetLinks
                | Self::StallLinks
                | Self::EndSessions
                | Self::LockRow
                | Self::DelayReplica
                | Self::ResetCaller
                | Self::EditTimes
                | Self::MoveSlots
        )
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Backend {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|backend| backend.name() == name);
        found.ok_or_else(|| format!("no backend {name}: it is one of {:?}", Self::ALL))
    }
}
