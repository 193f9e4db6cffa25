//! Injects the faults of a plan, one after another.

use std::{thread, time::Duration};

use rustix::process::Signal;
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    bed::{Bed, Edit, Pod, Servers},
    plan::{Backend, Fault, Plan, SIDECARS},
    stage::{Left, Stage, micros},
};
use crate::{
    history::What,
    server::{
        etcd::EtcdServer,
        packets::{Packets, Way},
        proxy::Fault as ProxyFault,
        redis::RedisServer,
        zookeeper::ZookeeperServer,
    },
};

/// The pause between two faults, during which sidecars reconnect and workers make progress.
const PAUSE: Duration = Duration::from_millis(300);

impl Bed {
    /// Injects each fault of the plan in order, and records it in the history.
    pub(super) async fn strike(&mut self, plan: &Plan, stage: &Stage) {
        for (place, &fault) in plan.faults.iter().enumerate() {
            // Prefer the sidecar of a leaked lease: its holder relies on the reported expiry
            // throughout the fault.
            let left = self.until_left(stage, |_| true).await;
            let sidecar = left.map_or(place % SIDECARS, |left| left.sidecar);

            let began = stage.now();
            if fault == Fault::ForgetKey {
                self.forget_keys(stage).await;
            } else if fault == Fault::ResetCaller {
                // The acquire may still fail because of the previous fault.
                drop(self.reset_caller(stage, sidecar).await);
            } else if !self.replace_servers(fault, sidecar).await {
                self.one(fault, sidecar).await;
            }

            let only = fault.is_local().then_some(sidecar);
            let what = What::Fault {
                name: format!("{fault:?}"),
                began,
                only,
                is_harmless: fault.is_harmless(),
            };
            stage.note(sidecar, u32::MAX, what);

            sleep(PAUSE).await;
            self.revive(stage).await;
        }
    }

    /// Restarts any sidecar that has exited unexpectedly, and records the exit as a violation.
    async fn revive(&mut self, stage: &Stage) {
        for (sidecar, pod) in self.pods.iter_mut().enumerate() {
            if pod.sidecar.has_ended() {
                let log = pod.sidecar.log();
                let last = log.lines().rev().take(5).collect::<Vec<_>>().join(" | ");
                stage.note(sidecar, u32::MAX, What::Died { last });
                pod.sidecar.start_again().await;
            }
        }
    }

    /// Injects a fault that needs no special handling, and returns when it is over.
    async fn one(&mut self, fault: Fault, sidecar: usize) {
        let beyond_ttl = self.backend.ttl().mul_f32(1.25);
        let pod = &mut self.pods[sidecar];

        match fault {
            Fault::StopSidecar => {
                pod.sidecar.signal(Signal::STOP);
                sleep(beyond_ttl).await;
                pod.sidecar.signal(Signal::CONT);
            }
            Fault::TermSidecar => pod.restart(Signal::TERM).await,
            Fault::KillSidecar => pod.restart(Signal::KILL).await,
            Fault::ResetLinks => pod.cut_links(),
            Fault::StallLinks => {
                pod.set_links(ProxyFault::Stall);
                sleep(beyond_ttl).await;
            }
            Fault::HoldLinks => pod.hold_up(ProxyFault::HoldAll, beyond_ttl).await,
            Fault::HoldRequests => pod.hold_up(ProxyFault::HoldRequests, beyond_ttl).await,
            Fault::HoldAnswers => pod.hold_up(ProxyFault::HoldAnswers, beyond_ttl).await,
            Fault::LoseLinks => pod.lose(self.packets, Way::Both, beyond_ttl).await,
            Fault::LoseRequests => pod.lose(self.packets, Way::Requests, beyond_ttl).await,
            Fault::LoseAnswers => pod.lose(self.packets, Way::Answers, beyond_ttl).await,
            Fault::PauseServer => {
                self.servers.pause();
                sleep(beyond_ttl).await;
                self.servers.resume();
            }
            Fault::RestartServer => block_in_place(|| self.servers.restart()),
            Fault::EmptyOneServer => block_in_place(|| self.servers.empty(sidecar..=sidecar)),
            Fault::EmptyServers => block_in_place(|| self.servers.empty(0..=usize::MAX)),
            Fault::CrashServer | Fault::IsolateServer | Fault::RevokeLeases => {
                self.servers.one(fault, beyond_ttl).await;
            }
            Fault::EndSessions => block_in_place(|| self.servers.end_sessions()),
            Fault::LockRow | Fault::RefuseWrites | Fault::RestoreDump => {
                block_in_place(|| self.servers.administer(fault, self.backend));
            }
            Fault::DelayReplica => self.delay_replica(sidecar, beyond_ttl).await,
            // `inject_faults` handles these, directly or through `try_inject_failover`.
            Fault::ForgetKey | Fault::ResetCaller | Fault::MoveSlots | Fault::LoseWrites => {}
            Fault::EditTimes => {
                let longer_ttl = Edit {
                    ttl: Some(self.backend.max_ttl()),
                    ..Edit::default()
                };
                self.edit(longer_ttl, Duration::ZERO).await;
                sleep(self.backend.ttl()).await;
                self.edit(Edit::default(), Duration::ZERO).await;
            }
            Fault::RemovePolicy => {
                let removal = Edit {
                    is_removed: true,
                    ..Edit::default()
                };
                self.edit(removal, Duration::ZERO).await;
                sleep(Duration::from_millis(500)).await;
                self.edit(Edit::default(), Duration::ZERO).await;
            }
            Fault::MovePolicy => {
                let new_prefix = Edit {
                    prefix: Some("moved"),
                    ..Edit::default()
                };
                // The sidecars receive the change one after another.
                self.edit(new_prefix, self.backend.ttl() / 3).await;
                self.edit(Edit::default(), self.backend.ttl() / 2).await;
            }
        }
    }

    /// Applies `edit` to the policies of each sidecar in turn, and sleeps for `interval` after
    /// each.
    pub(super) async fn edit(&self, edit: Edit, between: Duration) {
        for pod in &self.pods {
            pod.edit(self.backend, edit);
            sleep(between).await;
        }
    }

    /// Waits up to one ttl for a leaked lease that matches `predicate` and stays valid for at least
    /// half a ttl.
    async fn until_left(&self, stage: &Stage, is_wanted: impl Fn(&Left) -> bool) -> Option<Left> {
        let found = async {
            loop {
                let soon = stage.now() + micros(self.backend.ttl() / 2);
                let left = stage.find_left(|left| left.until > soon && is_wanted(left));
                if let Some(left) = left {
                    return left;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };

        timeout(self.backend.ttl(), found).await.ok()
    }

    /// Picks a leaked multi-key lease and deletes its first key from the Redis servers, twice. The
    /// lease's other keys must stay locked.
    async fn forget_keys(&self, stage: &Stage) {
        let mut forgotten = Vec::new();
        for _ in 0..2 {
            let is_whole = |left: &Left| {
                left.keys.len() > 1 && !left.keys.iter().any(|key| forgotten.contains(key))
            };
            let Some(left) = self.until_left(stage, is_whole).await else {
                return;
            };

            let key = left.keys[0].clone();
            let what = What::Forgotten { key: key.clone() };
            stage.note(SIDECARS, u32::MAX, what);

            block_in_place(|| {
                for node in self.servers.primaries() {
                    let found: Vec<String> = node.run(&["KEYS", &format!("*|{key}}}*")]);
                    for name in found {
                        let _: i64 = node.run(&["DEL", &name]);
                    }
                }
            });
            forgotten.push(key);
        }
    }
}

impl Pod {
    /// Applies a fault to all of the pod's proxies for `duration`.
    async fn hold_up(&self, trouble: ProxyFault, time: Duration) {
        self.set_links(trouble);
        sleep(time).await;
        self.set_links(ProxyFault::None);
    }

    /// Drops packets for `duration`, or delays data if packets cannot be dropped.
    async fn lose(&self, packets: Option<Packets>, way: Way, time: Duration) {
        let Some(packets) = packets else {
            let trouble = match way {
                Way::Requests => ProxyFault::HoldRequests,
                Way::Answers => ProxyFault::HoldAnswers,
                Way::Both => ProxyFault::HoldAll,
            };
            return self.hold_up(trouble, time).await;
        };

        let loss = block_in_place(|| packets.lose(self.ports(), way));
        sleep(time).await;
        block_in_place(|| drop(loss));
    }
}

impl Servers {
    /// Injects a fault that targets a single server process: isolation, a crash, or the revocation
    /// of etcd's leases.
    async fn one(&self, fault: Fault, time: Duration) {
        if fault == Fault::IsolateServer {
            self.isolate_first(true);
            sleep(time).await;
            return self.isolate_first(false);
        }

        let Self::Etcd(cluster) = self else {
            return block_in_place(|| self.crash());
        };
        match fault {
            Fault::RevokeLeases => cluster.leader().await.revoke_leases().await,
            _ => {
                let leader = cluster.leader().await;
                block_in_place(|| leader.crash_and_restart());
            }
        }
    }

    fn pause(&self) {
        match self {
            Self::Redis(nodes) => nodes.iter().for_each(RedisServer::pause),
            Self::Postgres(server, _) => server.pause(),
            Self::Etcd(cluster) => cluster.members().iter().for_each(EtcdServer::pause),
            Self::Zookeeper(ensemble) => ensemble.members().iter().for_each(ZookeeperServer::pause),
            Self::Kubernetes(server) => server.pause(),
            Self::Bucket(server) => server.signal(Signal::STOP),
            Self::Sentinel(_) | Self::Cluster(_) => {}
        }
    }

    fn resume(&self) {
        match self {
            Self::Redis(nodes) => nodes.iter().for_each(RedisServer::resume),
            Self::Postgres(server, _) => server.resume(),
            Self::Etcd(cluster) => cluster.members().iter().for_each(EtcdServer::resume),
            Self::Zookeeper(ensemble) => {
                ensemble.members().iter().for_each(ZookeeperServer::resume);
            }
            Self::Kubernetes(server) => server.resume(),
            Self::Bucket(server) => server.signal(Signal::CONT),
            Self::Sentinel(_) | Self::Cluster(_) => {}
        }
    }

    /// Kills all servers and restarts them with their data.
    fn restart(&self) {
        match self {
            Self::Redis(nodes) => {
                for node in nodes {
                    node.kill();
                    node.start_again();
                }
            }
            Self::Postgres(server, _) => server.crash_and_restart(),
            Self::Etcd(cluster) => cluster.crash_and_restart_all(),
            Self::Zookeeper(ensemble) => ensemble.crash_and_restart_all(),
            Self::Kubernetes(server) => server.crash_and_restart(),
            Self::Bucket(server) => server.crash_and_restart(),
            Self::Sentinel(_) | Self::Cluster(_) => {}
        }
    }

    /// Kills the Redis servers whose index is in `range`, and restarts them without their data.
    fn empty(&self, range: std::ops::RangeInclusive<usize>) {
        let Self::Redis(nodes) = self else { return };

        for (_, node) in nodes
            .iter()
            .enumerate()
            .filter(|(at, _)| range.contains(at))
        {
            node.kill();
            node.forget();
            node.start_again();
        }
    }

    /// Isolates the first member of a cluster from the others, or reconnects it.
    fn isolate_first(&self, is_isolated: bool) {
        match self {
            Self::Etcd(cluster) => cluster.isolate_first(is_isolated),
            Self::Zookeeper(ensemble) => ensemble.isolate_first(is_isolated),
            _ => {}
        }
    }

    /// Kills one process of the Postgres server, or the leader of the ZooKeeper ensemble.
    fn crash(&self) {
        match self {
            Self::Postgres(server, _) => server.crash_one_process(),
            Self::Zookeeper(ensemble) => ensemble.crash_and_restart(ensemble.leader()),
            _ => {}
        }
    }

    /// Injects a fault that a Postgres administrator could cause: a locked row, read-only mode, or
    /// the restore of an old dump.
    fn administer(&self, fault: Fault, backend: Backend) {
        let Self::Postgres(server, _) = self else {
            return;
        };

        match fault {
            Fault::LockRow => server.lock_free_row(backend.ttl().mul_f32(1.25)),
            Fault::RefuseWrites => {
                server.set_read_only(true);
                thread::sleep(backend.ttl() / 4);
                server.set_read_only(false);
            }
            _ => {
                server.restore_dump(backend.ttl());
                // Wait until all leases that are missing from the dump have expired, and only then
                // end the recovery pause.
                thread::sleep(backend.max_ttl() + PAUSE);
                server.end_pause();
            }
        }
    }

    /// Closes all client connections from the server's side.
    fn end_sessions(&self) {
        match self {
            Self::Postgres(server, _) => server.end_sessions(),
            _ => self
                .primaries()
                .into_iter()
                .for_each(RedisServer::kill_clients),
        }
    }
}
