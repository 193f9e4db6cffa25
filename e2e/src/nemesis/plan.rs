//! Generates the faults of a round from a seed.

use std::{fmt, str::FromStr, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use crate::history::judge::Level;

/// The number of sidecars.
pub const SIDECARS: usize = 3;

/// The backend of the locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backend {
    /// One Redis that persists every write.
    Redis,
    /// A Redis with a replica behind three Sentinels.
    Sentinel,
    /// A Redis Cluster of three primaries with a replica each.
    Cluster,
    /// Three Redis servers without persistence.
    Redlock,
    /// Postgres, mode Advisory.
    Advisory,
    /// Postgres, mode Row.
    Row,
    /// Postgres, mode Row through PgBouncer in transaction mode.
    Pooled,
    /// A cluster of three members of etcd.
    Etcd,
    /// An ensemble of three ZooKeeper servers.
    Zookeeper,
    /// Leases of an API server.
    Kubernetes,
    /// A bucket of MinIO.
    Bucket,
}

/// Faults of sidecars, servers and the connections between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// SIGSTOP, followed by SIGCONT after more than a ttl.
    StopSidecar,
    /// SIGTERM, followed by a restart.
    TermSidecar,
    /// SIGKILL, followed by a restart.
    KillSidecar,
    /// Its connections are closed.
    ResetLinks,
    /// Its connections become permanently silent; new ones work.
    StallLinks,
    /// Data between it and the server is delayed for more than a ttl, and then arrives.
    HoldLinks,
    /// Only its requests are delayed.
    HoldRequests,
    /// Only its answers are delayed.
    HoldAnswers,
    /// Packets between it and the server are dropped for more than a ttl.
    LoseLinks,
    /// Only the packets that it sends are dropped.
    LoseRequests,
    /// Only the packets that it receives are dropped.
    LoseAnswers,
    /// SIGSTOP of the server, followed by SIGCONT after more than a ttl. A server with a replica is replaced meanwhile.
    PauseServer,
    /// The server is killed and restarted with its data.
    RestartServer,
    /// One of several servers is killed and restarted without its data.
    EmptyOneServer,
    /// All servers are killed and restarted without their data.
    EmptyServers,
    /// SIGKILL of one process of the server, which then recovers from a crash. In a cluster it is the leader.
    CrashServer,
    /// The first of several servers cannot reach the others for more than a ttl, but serves connections.
    IsolateServer,
    /// The slots of all keys of a node move to another node.
    MoveSlots,
    /// A replica without the newest writes replaces its primary, and no lock waited for replicas.
    LoseWrites,
    /// An administrator terminates all sessions.
    EndSessions,
    /// An administrator revokes all leases of the server.
    RevokeLeases,
    /// An administrator keeps the row of a free key locked for more than a ttl.
    LockRow,
    /// The server refuses writes for a quarter of a ttl.
    RefuseWrites,
    /// A dump is restored that lacks the newest leases.
    RestoreDump,
    /// The replica answers late, and many acquires wait for it.
    DelayReplica,
    /// One of two connections that got the same grant is reset.
    ResetCaller,
    /// A key is deleted at the server.
    ForgetKey,
    /// `lease.ttl` is changed and restored.
    EditTimes,
    /// The policy is removed and restored.
    RemovePolicy,
    /// `keys.prefix` is changed on one sidecar after another, and restored.
    MovePolicy,
}

/// A round: workers run while these faults occur one after another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The source of all random decisions.
    pub seed: u64,
    /// The guarantees that the history is checked for.
    pub level: Level,
    /// The faults, in this order.
    pub faults: Vec<Fault>,
}

impl Plan {
    /// The round of a seed in which the servers keep their data: every fault that the backend supports, in random
    /// order.
    pub fn strict(backend: Backend, seed: u64) -> Self {
        // Each fault takes longer with ttls of five seconds and more.
        let most = if backend == Backend::Kubernetes {
            5
        } else {
            usize::MAX
        };
        Self::draw(seed, Level::Exclusion, backend.faults(), most)
    }

    /// The round of a seed in which the servers lose their data, if the backend can.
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
        // A disconnection takes longer than a ttl, so a round has only one for each direction: delayed or dropped.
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
    /// All backends.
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

    /// Whether its policies are for `Efficiency`.
    pub const fn is_best_effort(self) -> bool {
        matches!(
            self,
            Self::Redis | Self::Sentinel | Self::Cluster | Self::Redlock
        )
    }

    /// Its name in `make nemesis BACKEND=…`.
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

    /// Whether its rounds run only if it is named: a round with Leases takes longer than all others, and one with many servers
    /// would take time from the others.
    pub const fn is_optional(self) -> bool {
        matches!(
            self,
            Self::Kubernetes | Self::Bucket | Self::Sentinel | Self::Cluster
        )
    }

    /// The ttl of its policies.
    pub const fn ttl(self) -> Duration {
        match self {
            Self::Kubernetes | Self::Bucket => Duration::from_secs(5),
            // A call may wait for replicas for half a second, so a silent connection is noticed later.
            Self::Sentinel | Self::Cluster => Duration::from_secs(3),
            _ => Duration::from_secs(2),
        }
    }

    /// The longest ttl that its policies allow.
    pub const fn max_ttl(self) -> Duration {
        match self {
            Self::Kubernetes | Self::Bucket => Duration::from_secs(7),
            _ => Duration::from_secs(4),
        }
    }

    /// The faults under which it must keep all promises.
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
    /// Whether the fault affects one sidecar instead of all.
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

    /// Whether leases with a ttl of 2 s or more must survive the fault.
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
