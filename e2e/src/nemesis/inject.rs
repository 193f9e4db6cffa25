//! Injects the faults of a plan, one after another.

use std::{thread, time::Duration};

use rustix::process::Signal;
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    harness::{BackendServers, NemesisHarness, PolicyEdit, SimulatedPod},
    overload::{SLOW_SERVER_BYTES_PER_SECOND, flood, wait_for_turn},
    plan::{BackendSetup, Fault, NO_SIDECAR, RoundPlan, SIDECAR_COUNT},
    round::{LeakedLease, RoundContext, to_micros},
};
use crate::{
    history::{HistoryEvent, NO_LEASE},
    server::{
        etcd::EtcdServer,
        packets::{PacketDirection, PacketFilter},
        proxy::ProxyFault,
        redis::RedisServer,
        zookeeper::ZookeeperServer,
    },
};

/// The pause between two faults, during which sidecars reconnect and workers make progress.
const PAUSE_BETWEEN_FAULTS: Duration = Duration::from_millis(300);
/// How long it takes until the last lease has ended and every sidecar has disconnected, which it
/// does 60 to 70 s after its last use of a backend.
const IDLE_TIME: Duration = Duration::from_secs(95);

impl NemesisHarness {
    /// Injects each fault of the plan in order, and records it in the history.
    pub(super) async fn inject_faults(&mut self, plan: &RoundPlan, context: &RoundContext) {
        for (index, &fault) in plan.faults.iter().enumerate() {
            let turn = (fault == Fault::Overload)
                .then(|| block_in_place(wait_for_turn).expect("the test program can be locked"));

            // Prefer the sidecar of a leaked lease: its holder relies on the reported expiry
            // throughout the fault.
            let leaked = self.wait_for_leaked_lease(context, |_| true).await;
            let sidecar = leaked.map_or(index % SIDECAR_COUNT, |leaked| leaked.sidecar);

            let began = context.now();
            if fault == Fault::DeleteKey {
                self.delete_keys(context).await;
            } else if fault == Fault::GoIdle {
                context.set_workers_paused(true);
                sleep(IDLE_TIME).await;
                context.set_workers_paused(false);
            } else if fault == Fault::ResetCaller {
                // The acquire may still fail because of the previous fault.
                drop(self.reset_caller(context, sidecar).await);
            } else if fault == Fault::MoveServer {
                self.move_primary(sidecar).await;
            } else if !self.try_inject_failover(fault, sidecar).await {
                self.inject_fault(fault, sidecar).await;
            }
            drop(turn);

            let affected_sidecar = fault.is_local().then_some(sidecar);
            let event = HistoryEvent::Fault {
                name: format!("{fault:?}"),
                began,
                affected_sidecar,
                cost: fault.cost(),
            };
            context.record(sidecar, NO_LEASE, event);

            // The workers go on until the lost leases have expired, and grants have resumed. After
            // a flush, the sidecars notice only with their next calls.
            if matches!(
                fault,
                Fault::WipeAllServers | Fault::FlushAllServers | Fault::LoseWrites
            ) {
                sleep(self.backend.max_ttl() * 2).await;
            }
            sleep(PAUSE_BETWEEN_FAULTS).await;
            self.restart_exited_sidecars(context).await;
        }
    }

    /// Restarts any sidecar that has exited unexpectedly, and records the exit as a violation.
    async fn restart_exited_sidecars(&mut self, context: &RoundContext) {
        for (sidecar, pod) in self.pods.iter_mut().enumerate() {
            if pod.sidecar.has_exited() {
                let log = pod.sidecar.log();
                let log_tail = log.lines().rev().take(5).collect::<Vec<_>>().join(" | ");
                context.record(sidecar, NO_LEASE, HistoryEvent::Died { log_tail });
                pod.sidecar.restart().await;
            }
        }
    }

    /// Injects a fault that needs no special handling, and returns when it is over.
    async fn inject_fault(&mut self, fault: Fault, sidecar: usize) {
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
            Fault::ResetConnections => pod.close_connections(),
            Fault::StallConnections => {
                pod.set_proxy_fault(ProxyFault::StallExisting);
                sleep(beyond_ttl).await;
            }
            Fault::DelayTraffic => {
                pod.inject_proxy_fault(ProxyFault::DelayAll, beyond_ttl)
                    .await;
            }
            Fault::DelayRequests => {
                pod.inject_proxy_fault(ProxyFault::DelayRequests, beyond_ttl)
                    .await;
            }
            Fault::DelayResponses => {
                pod.inject_proxy_fault(ProxyFault::DelayResponses, beyond_ttl)
                    .await;
            }
            Fault::DropTraffic => {
                pod.drop_packets(self.packets, PacketDirection::Both, beyond_ttl)
                    .await;
            }
            Fault::DropRequests => {
                pod.drop_packets(self.packets, PacketDirection::Requests, beyond_ttl)
                    .await;
            }
            Fault::DropResponses => {
                pod.drop_packets(self.packets, PacketDirection::Responses, beyond_ttl)
                    .await;
            }
            Fault::PauseServer => {
                self.servers.pause();
                sleep(beyond_ttl).await;
                self.servers.resume();
            }
            Fault::RestartServer => block_in_place(|| self.servers.restart()),
            Fault::WipeOneServer => block_in_place(|| self.servers.wipe(sidecar..=sidecar)),
            Fault::WipeAllServers => block_in_place(|| self.servers.wipe(0..=usize::MAX)),
            Fault::FlushAllServers => block_in_place(|| self.servers.flush()),
            Fault::Overload => {
                pod.limit_requests(Some(SLOW_SERVER_BYTES_PER_SECOND));
                flood(pod.sidecar.api, beyond_ttl * 2).await;
                pod.limit_requests(None);
            }
            Fault::CrashServer | Fault::IsolateServer | Fault::RevokeLeases => {
                self.servers.inject_member_fault(fault, beyond_ttl).await;
            }
            Fault::TerminateSessions => block_in_place(|| self.servers.terminate_sessions()),
            Fault::LockRow | Fault::RefuseWrites | Fault::RestoreDump => {
                block_in_place(|| self.servers.inject_admin_fault(fault, self.backend));
            }
            Fault::DelayReplica => self.delay_replica(sidecar, beyond_ttl).await,
            // `inject_faults` handles these, directly or through `try_inject_failover`.
            Fault::DeleteKey
            | Fault::GoIdle
            | Fault::ResetCaller
            | Fault::MoveSlots
            | Fault::MoveServer
            | Fault::LoseWrites => {}
            Fault::ChangeTtl => self.change_ttl().await,
            Fault::EditBackend => self.edit_backend().await,
            Fault::RemovePolicy => self.remove_policies().await,
            Fault::MovePolicy => self.move_policies().await,
        }
    }

    /// Raises the ttl of all policies for a while.
    async fn change_ttl(&self) {
        let longer_ttl = PolicyEdit {
            ttl: Some(self.backend.max_ttl()),
            ..PolicyEdit::default()
        };
        self.edit_policies(longer_ttl, Duration::ZERO).await;
        sleep(self.backend.ttl()).await;
        self.edit_policies(PolicyEdit::default(), Duration::ZERO)
            .await;
    }

    /// Changes a setting of the backend on one sidecar after another, and then restores it.
    async fn edit_backend(&self) {
        let new_setting = PolicyEdit {
            changes_backend: true,
            ..PolicyEdit::default()
        };
        self.edit_policies(new_setting, self.backend.ttl() / 4)
            .await;
        self.edit_policies(PolicyEdit::default(), Duration::ZERO)
            .await;
    }

    /// Removes all policies for a moment.
    async fn remove_policies(&self) {
        let removal = PolicyEdit {
            is_removed: true,
            ..PolicyEdit::default()
        };
        self.edit_policies(removal, Duration::ZERO).await;
        sleep(Duration::from_millis(500)).await;
        self.edit_policies(PolicyEdit::default(), Duration::ZERO)
            .await;
    }

    /// Moves all policies to another prefix, and back.
    async fn move_policies(&self) {
        let new_prefix = PolicyEdit {
            prefix: Some("moved"),
            ..PolicyEdit::default()
        };
        // The sidecars receive the change one after another.
        self.edit_policies(new_prefix, self.backend.ttl() / 3).await;
        self.edit_policies(PolicyEdit::default(), self.backend.ttl() / 2)
            .await;
    }

    /// Applies `edit` to the policies of each sidecar in turn, and sleeps for `interval` after
    /// each.
    pub(super) async fn edit_policies(&self, edit: PolicyEdit, interval: Duration) {
        for pod in &self.pods {
            pod.edit_policies(self.backend, edit);
            sleep(interval).await;
        }
    }

    /// Waits up to one ttl for a leaked lease that matches `predicate` and stays valid for at least
    /// half a ttl.
    async fn wait_for_leaked_lease(
        &self,
        context: &RoundContext,
        predicate: impl Fn(&LeakedLease) -> bool,
    ) -> Option<LeakedLease> {
        let search = async {
            loop {
                let min_expiry = context.now() + to_micros(self.backend.ttl() / 2);
                let leaked =
                    context.find_leaked(|leaked| leaked.expiry > min_expiry && predicate(leaked));
                if let Some(leaked) = leaked {
                    return leaked;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };

        timeout(self.backend.ttl(), search).await.ok()
    }

    /// Twice, picks a leaked multi-key lease and deletes its first key from the Redis servers. The
    /// lease's other keys must stay locked.
    async fn delete_keys(&self, context: &RoundContext) {
        let mut deleted = Vec::new();
        for _ in 0..2 {
            let is_intact = |leaked: &LeakedLease| {
                leaked.keys.len() > 1 && !leaked.keys.iter().any(|key| deleted.contains(key))
            };
            let Some(leaked) = self.wait_for_leaked_lease(context, is_intact).await else {
                return;
            };

            let key = leaked.keys[0].clone();
            let event = HistoryEvent::KeyDeleted { key: key.clone() };
            context.record(NO_SIDECAR, NO_LEASE, event);

            block_in_place(|| {
                for node in self.servers.primaries() {
                    let names: Vec<String> = node.run(&["KEYS", &format!("*|{key}}}*")]);
                    for name in names {
                        let _: i64 = node.run(&["DEL", &name]);
                    }
                }
            });
            deleted.push(key);
        }
    }
}

impl SimulatedPod {
    /// Applies a fault to all of the pod's proxies for `duration`.
    async fn inject_proxy_fault(&self, proxy_fault: ProxyFault, duration: Duration) {
        self.set_proxy_fault(proxy_fault);
        sleep(duration).await;
        self.set_proxy_fault(ProxyFault::None);
    }

    /// Drops packets for `duration`, or delays data if packets cannot be dropped.
    async fn drop_packets(
        &self,
        packets: Option<PacketFilter>,
        direction: PacketDirection,
        duration: Duration,
    ) {
        let Some(packets) = packets else {
            let proxy_fault = match direction {
                PacketDirection::Requests => ProxyFault::DelayRequests,
                PacketDirection::Responses => ProxyFault::DelayResponses,
                PacketDirection::Both => ProxyFault::DelayAll,
            };
            return self.inject_proxy_fault(proxy_fault, duration).await;
        };

        let loss = block_in_place(|| packets.drop_packets(self.ports(), direction));
        sleep(duration).await;
        block_in_place(|| drop(loss));
    }
}

impl BackendServers {
    /// Injects a fault that targets a single server process: isolation, a crash, or the revocation
    /// of etcd's leases.
    async fn inject_member_fault(&self, fault: Fault, duration: Duration) {
        if fault == Fault::IsolateServer {
            self.set_first_isolated(true);
            sleep(duration).await;
            return self.set_first_isolated(false);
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
                    node.restart();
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
    fn wipe(&self, range: std::ops::RangeInclusive<usize>) {
        let Self::Redis(nodes) = self else { return };

        for (_, node) in nodes
            .iter()
            .enumerate()
            .filter(|(index, _)| range.contains(index))
        {
            node.kill();
            node.delete_data();
            node.restart();
        }
    }

    fn flush(&self) {
        for server in self.primaries() {
            let _: String = server.run(&["FLUSHALL"]);
        }
    }

    /// Isolates the first member of a cluster from the others, or reconnects it.
    fn set_first_isolated(&self, is_isolated: bool) {
        match self {
            Self::Etcd(cluster) => cluster.set_first_isolated(is_isolated),
            Self::Zookeeper(ensemble) => ensemble.set_first_isolated(is_isolated),
            _ => {}
        }
    }

    /// Kills one process of the Postgres server, or the leader of the ZooKeeper ensemble.
    fn crash(&self) {
        match self {
            Self::Postgres(server, _) => server.kill_client_session(),
            Self::Zookeeper(ensemble) => ensemble.crash_and_restart(ensemble.leader()),
            _ => {}
        }
    }

    /// Injects a fault that a Postgres administrator could cause: a locked row, read-only mode, or
    /// the restore of an old dump.
    fn inject_admin_fault(&self, fault: Fault, backend: BackendSetup) {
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
                thread::sleep(backend.max_ttl() + PAUSE_BETWEEN_FAULTS);
                server.end_recovery_pause();
            }
        }
    }

    /// Closes all client connections from the server's side.
    fn terminate_sessions(&self) {
        match self {
            Self::Postgres(server, _) => server.terminate_sessions(),
            _ => self
                .primaries()
                .into_iter()
                .for_each(RedisServer::kill_clients),
        }
    }
}
