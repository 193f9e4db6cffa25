//! Executes the faults of a plan, one after another.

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
        proxy::Fault as Trouble,
        redis::RedisServer,
        zookeeper::ZookeeperServer,
    },
};

/// The pause between two faults, in which connections are re-established and work continues.
const PAUSE: Duration = Duration::from_millis(300);

impl Bed {
    /// Executes the plan.
    pub(super) async fn strike(&mut self, plan: &Plan, stage: &Stage) {
        for (place, &fault) in plan.faults.iter().enumerate() {
            // Waits until a worker relies on a lease that the fault may affect.
            let left = self.until_left(stage, |_| true).await;
            let sidecar = left.map_or(place % SIDECARS, |left| left.sidecar);
            let began = stage.now();
            if fault == Fault::ForgetKey {
                self.forget_keys(stage).await;
            } else if fault == Fault::ResetCaller {
                // The fault before it may still refuse the acquire.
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

    /// Restarts a sidecar that ended unexpectedly, and records that as a violation.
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
                pod.set_links(Trouble::Stall);
                sleep(beyond_ttl).await;
            }
            Fault::HoldLinks => pod.hold_up(Trouble::HoldAll, beyond_ttl).await,
            Fault::HoldRequests => pod.hold_up(Trouble::HoldRequests, beyond_ttl).await,
            Fault::HoldAnswers => pod.hold_up(Trouble::HoldAnswers, beyond_ttl).await,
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
            // See `strike`.
            Fault::ForgetKey | Fault::ResetCaller | Fault::MoveSlots | Fault::LoseWrites => {}
            Fault::EditTimes => {
                let ttl = Some(self.backend.max_ttl());
                self.edit(
                    Edit {
                        ttl,
                        ..Edit::default()
                    },
                    Duration::ZERO,
                )
                .await;
                sleep(self.backend.ttl()).await;
                self.edit(Edit::default(), Duration::ZERO).await;
            }
            Fault::RemovePolicy => {
                let is_removed = true;
                self.edit(
                    Edit {
                        is_removed,
                        ..Edit::default()
                    },
                    Duration::ZERO,
                )
                .await;
                sleep(Duration::from_millis(500)).await;
                self.edit(Edit::default(), Duration::ZERO).await;
            }
            Fault::MovePolicy => {
                let prefix = Some("moved");
                // Sidecars receive the change one after another.
                self.edit(
                    Edit {
                        prefix,
                        ..Edit::default()
                    },
                    self.backend.ttl() / 3,
                )
                .await;
                self.edit(Edit::default(), self.backend.ttl() / 2).await;
            }
        }
    }

    pub(super) async fn edit(&self, edit: Edit, between: Duration) {
        for pod in &self.pods {
            pod.edit(self.backend, edit);
            sleep(between).await;
        }
    }

    /// Waits for a lease that was left and that its holder relies on for some time.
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

    /// Deletes one key of a lease with several keys, twice. The holder must keep the others.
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
    async fn hold_up(&self, trouble: Trouble, time: Duration) {
        self.set_links(trouble);
        sleep(time).await;
        self.set_links(Trouble::None);
    }

    /// Drops packets, or delays data if packets cannot be dropped.
    async fn lose(&self, packets: Option<Packets>, way: Way, time: Duration) {
        let Some(packets) = packets else {
            let trouble = match way {
                Way::Requests => Trouble::HoldRequests,
                Way::Answers => Trouble::HoldAnswers,
                Way::Both => Trouble::HoldAll,
            };
            return self.hold_up(trouble, time).await;
        };
        let loss = block_in_place(|| packets.lose(self.ports(), way));
        sleep(time).await;
        block_in_place(|| drop(loss));
    }
}

impl Servers {
    /// Executes a fault of one member of a cluster.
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

    /// Kills the server and restarts it with its data.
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

    /// Kills servers and restarts them without their data.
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

    /// Cuts the first member of a cluster off from the others, or ends that.
    fn isolate_first(&self, is_isolated: bool) {
        match self {
            Self::Etcd(cluster) => cluster.isolate_first(is_isolated),
            Self::Zookeeper(ensemble) => ensemble.isolate_first(is_isolated),
            _ => {}
        }
    }

    /// Kills one process of a server that has several.
    fn crash(&self) {
        match self {
            Self::Postgres(server, _) => server.crash_one_process(),
            Self::Zookeeper(ensemble) => ensemble.crash_and_restart(ensemble.leader()),
            _ => {}
        }
    }

    /// Executes a fault that an administrator of Postgres causes.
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
                // All leases that the dump lacks end before the pause does.
                thread::sleep(backend.max_ttl() + PAUSE);
                server.end_pause();
            }
        }
    }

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
