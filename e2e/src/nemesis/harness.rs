//! Starts the servers and the sidecars, with a proxy between each sidecar and each server.

use std::{ffi::OsString, fs, path::Path, time::Duration};

use pawl_backends::postgres::PostgresMode;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{task::block_in_place, time::sleep};

use super::{
    operation::{IDLE_POLICY, MAX_HOLD, PLAIN_POLICY},
    plan::{BackendSetup, CURRENT_SIDECAR, SIDECAR_COUNT},
};
use crate::{
    server::{
        bucket::{self, BucketServer},
        etcd::{EtcdServer, cluster::EtcdCluster},
        kubernetes::{AccountPermissions, KubernetesServer},
        packets::PacketFilter,
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::{ProxyFault, TcpProxy},
        redis::{RedisOptions, RedisServer},
        redis_cluster::RedisClusterSet,
        redlock::RedisNodes,
        sentinel::{SentinelOptions, SentinelSet},
        zookeeper::{ZookeeperServer, ensemble::ZookeeperEnsemble},
    },
    sidecar::SidecarProcess,
};

/// How long a Redis primary must be unresponsive before its replica replaces it. On a busy machine
/// a healthy server may not respond for a second, and the resulting failover would be reported as a
/// violation.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The running servers of the backend under test.
pub(super) enum BackendServers {
    Redis(Vec<RedisServer>),
    Sentinel(SentinelSet),
    Cluster(RedisClusterSet),
    Postgres(PostgresServer, Option<PgBouncer>),
    Etcd(EtcdCluster),
    Zookeeper(ZookeeperEnsemble),
    Kubernetes(KubernetesServer),
    Bucket(BucketServer),
}

/// A sidecar, its policy directory, and its proxies to the servers.
pub(super) struct SimulatedPod {
    pub(super) sidecar: SidecarProcess,
    pub(super) proxies: Vec<TcpProxy>,
    /// The `spec.backend` of the pod's policies.
    backend_spec: Value,
    policies: TempDir,
}

/// A temporary change to the policies. The default value restores the original ones.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct PolicyEdit {
    pub(super) ttl: Option<Duration>,
    pub(super) prefix: Option<&'static str>,
    pub(super) is_removed: bool,
    /// Whether a setting of Redis, Redlock or Postgres is changed that keeps the storage location.
    pub(super) changes_backend: bool,
    /// Whether locks are granted without waiting for replicas.
    pub(super) skips_replica_wait: bool,
}

/// All servers and sidecars of a run. Dropping the harness kills their processes.
pub(super) struct NemesisHarness {
    pub(super) backend: BackendSetup,
    pub(super) pods: Vec<SimulatedPod>,
    pub(super) servers: BackendServers,
    /// Drops packets. If this is `None`, data is delayed instead.
    pub(super) packets: Option<PacketFilter>,
}

impl NemesisHarness {
    pub(super) async fn start(backend: BackendSetup, packets: Option<PacketFilter>) -> Self {
        let servers = block_in_place(|| BackendServers::start(backend));
        let mut pods = Vec::new();
        for number in 0..SIDECAR_COUNT {
            pods.push(SimulatedPod::start(backend, &servers, number).await);
        }

        // The first acquire is slow: tables have to be created, and Redlock nodes only count
        // towards the quorum once they have been up for the maximum ttl.
        for pod in &pods {
            pod.wait_until_granting().await;
        }

        Self {
            backend,
            pods,
            servers,
            packets,
        }
    }
}

impl BackendServers {
    fn start(backend: BackendSetup) -> Self {
        let volatile = || RedisOptions {
            // The tests kill processes, not machines, so written data survives without an fsync.
            directives: vec!["appendfsync no".to_owned()],
            ..RedisOptions::default()
        };
        let persistent = || RedisOptions {
            appendonly: true,
            ..volatile()
        };

        match backend {
            BackendSetup::Redis => Self::Redis(vec![RedisServer::start(persistent())]),
            BackendSetup::Sentinel => Self::Sentinel(SentinelSet::start_with(SentinelOptions {
                down_after: FAILOVER_TIMEOUT,
                servers: persistent(),
                ..SentinelOptions::default()
            })),
            BackendSetup::Cluster => {
                Self::Cluster(RedisClusterSet::start_with(FAILOVER_TIMEOUT, persistent()))
            }
            BackendSetup::Redlock => {
                Self::Redis((0..3).map(|_| RedisServer::start(volatile())).collect())
            }
            BackendSetup::Advisory | BackendSetup::Row => {
                Self::Postgres(PostgresServer::start(PostgresOptions::default()), None)
            }
            BackendSetup::Pooled => {
                let server = PostgresServer::start(PostgresOptions::default());
                let pool_size = 10;
                let pooler = PgBouncer::start(&server, "transaction", pool_size);
                Self::Postgres(server, Some(pooler))
            }
            BackendSetup::Etcd => Self::Etcd(EtcdCluster::start(3)),
            BackendSetup::Zookeeper => {
                let tick = Duration::from_millis(500);
                let sync_limit = 10;
                Self::Zookeeper(ZookeeperEnsemble::start(tick, sync_limit))
            }
            BackendSetup::Bucket => Self::Bucket(BucketServer::seaweed()),
            BackendSetup::Kubernetes => Self::Kubernetes(KubernetesServer::start()),
        }
    }

    /// Returns the ports that sidecars connect to, each of which gets a proxy.
    fn ports(&self) -> Vec<u16> {
        match self {
            Self::Redis(nodes) => nodes.iter().map(RedisServer::port).collect(),
            Self::Sentinel(set) => {
                let servers = set.pair().0.map(RedisServer::port);
                set.ports().into_iter().chain(servers).collect()
            }
            Self::Cluster(set) => set.ports(),
            Self::Postgres(_, Some(pooler)) => vec![pooler.port()],
            Self::Postgres(server, None) => vec![server.port()],
            Self::Etcd(cluster) => cluster.members().iter().map(EtcdServer::port).collect(),
            Self::Zookeeper(ensemble) => ensemble.ports(),
            Self::Bucket(server) => vec![server.port()],
            Self::Kubernetes(server) => vec![server.port()],
        }
    }
}

impl SimulatedPod {
    async fn start(backend: BackendSetup, servers: &BackendServers, number: usize) -> Self {
        let mut proxies = Vec::new();
        let ports = servers.ports();
        for port in &ports {
            proxies.push(TcpProxy::start(*port).await);
        }

        if matches!(
            servers,
            BackendServers::Sentinel(_) | BackendServers::Cluster(_)
        ) {
            // These servers tell clients each other's addresses, so the proxies must replace the
            // ports in responses with those of the matching proxies.
            for proxy in &proxies {
                let proxy_ports = proxies.iter().map(TcpProxy::port);
                proxy.rewrite_ports(ports.iter().copied().zip(proxy_ports));
            }
        }

        let mut environment = Vec::new();
        if backend == BackendSetup::Bucket {
            environment.extend(bucket::CREDENTIALS_ENV.map(|(name, value)| (name, value.into())));
        }
        if let BackendServers::Kubernetes(server) = servers {
            let verbs = ["get", "list", "watch", "create", "update", "delete"];
            let access =
                AccountPermissions::default().allow("coordination.k8s.io", &["leases"], &verbs);
            let account = server.create_account("e2e", "app", &access).await;
            let url = format!("https://127.0.0.1:{}", proxies[0].port());
            let path = OsString::from(server.kubeconfig_at(&account, &url));
            environment.push(("KUBECONFIG", path));
        }

        let policies =
            TempDir::with_prefix("pawl-policies-").expect("the directory can be created");
        let backend_spec = build_backend_spec(backend, &proxies);
        for name in [PLAIN_POLICY, IDLE_POLICY] {
            write_policy(
                policies.path(),
                backend,
                &backend_spec,
                name,
                PolicyEdit::default(),
            );
        }

        let name = format!("pod-{number}");
        // The other version starts both before and after this one has set up the server.
        let sidecar = if number == CURRENT_SIDECAR {
            SidecarProcess::start_with_policy_dir(&environment, &name, policies.path()).await
        } else {
            SidecarProcess::start_other_version(&environment, &name, policies.path()).await
        };

        Self {
            sidecar,
            proxies,
            backend_spec,
            policies,
        }
    }

    /// Waits until the sidecar grants a lock, and panics if that takes more than about 30 s.
    async fn wait_until_granting(&self) {
        let path = format!("/v1/locks/{PLAIN_POLICY}/first");
        for _ in 0..600 {
            if let Ok(mut caller) = self.sidecar.connect().await
                && caller.acquire_and_release(&path, "").await.is_ok()
            {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }

        panic!("no lock within 30 s: {}", self.sidecar.log());
    }

    /// Rewrites both of the pod's policies with `edit` applied.
    pub(super) fn edit_policies(&self, backend: BackendSetup, edit: PolicyEdit) {
        for name in [PLAIN_POLICY, IDLE_POLICY] {
            write_policy(
                self.policies.path(),
                backend,
                &self.backend_spec,
                name,
                edit,
            );
        }
    }

    /// Turns off the recovery pause in the pod's Redis policies, for good.
    pub(super) fn disable_recovery_pause(&mut self, backend: BackendSetup) {
        self.backend_spec["redis"]["recoveryPause"] = "Disabled".into();
        self.edit_policies(backend, PolicyEdit::default());
    }

    pub(super) fn set_proxy_fault(&self, fault: ProxyFault) {
        self.proxies.iter().for_each(|proxy| proxy.set_fault(fault));
    }

    pub(super) fn limit_requests(&self, bytes_per_second: Option<u32>) {
        for proxy in &self.proxies {
            proxy.limit_requests(bytes_per_second);
        }
    }

    /// Returns the ports that the pod's proxies listen on.
    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.proxies.iter().map(TcpProxy::port)
    }

    pub(super) fn close_connections(&self) {
        self.proxies.iter().for_each(TcpProxy::close_connections);
    }

    /// Sends `signal` to the sidecar, waits for it to exit, and restarts it.
    pub(super) async fn restart(&mut self, signal: Signal) {
        const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

        self.sidecar.signal(signal);
        let exited = async {
            while !self.sidecar.has_exited() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        // If the sidecar does not exit in time, the restart kills it.
        drop(tokio::time::timeout(EXIT_TIMEOUT, exited).await);

        self.sidecar.restart().await;
    }
}

/// Builds a policy's `spec.backend`, which reaches the servers through `proxies`.
fn build_backend_spec(backend: BackendSetup, proxies: &[TcpProxy]) -> Value {
    let ports = proxies.iter().map(TcpProxy::port);
    let first_port = proxies[0].port();
    // There is only one replica, so every lock that it has acknowledged survives a failover.
    let waiting_for_replica = |mut spec: Value| {
        spec["redis"]["waitReplicas"] = 1.into();
        spec
    };

    match backend {
        BackendSetup::Redis => RedisServer::backend_at(first_port),
        // The first three proxies lead to the Sentinels, and the others to the servers.
        BackendSetup::Sentinel => waiting_for_replica(SentinelSet::backend_at(ports.take(3))),
        BackendSetup::Cluster => waiting_for_replica(RedisClusterSet::backend_at(ports)),
        BackendSetup::Redlock => RedisNodes::backend_at(ports),
        BackendSetup::Advisory => PostgresServer::backend_at(first_port, PostgresMode::Advisory),
        BackendSetup::Row | BackendSetup::Pooled => {
            PostgresServer::backend_at(first_port, PostgresMode::Row)
        }
        BackendSetup::Etcd => EtcdServer::backend_at(ports),
        BackendSetup::Zookeeper => ZookeeperServer::backend_at(ports),
        BackendSetup::Bucket => BucketServer::backend_at(first_port),
        BackendSetup::Kubernetes => json!({ "kubernetes": {} }),
    }
}

/// Replaces a policy file atomically, as the kubelet does, or removes it if `edit` says so.
fn write_policy(
    dir: &Path,
    backend: BackendSetup,
    backend_spec: &Value,
    name: &str,
    edit: PolicyEdit,
) {
    let path = dir.join(format!("{name}.json"));
    if edit.is_removed {
        fs::remove_file(path).expect("the policy file exists");
        return;
    }

    let format_millis = |duration: Duration| format!("{}ms", duration.as_millis());
    let mut spec = json!({
        "purpose": if backend.is_best_effort() { "Efficiency" } else { "Correctness" },
        "backend": backend_spec,
        "lease": {
            "ttl": format_millis(edit.ttl.unwrap_or(backend.ttl())),
            "maxTtl": format_millis(backend.max_ttl()),
            "maxHold": format_millis(MAX_HOLD),
        },
        "acquire": { "order": if backend == BackendSetup::Redlock { "Any" } else { "Fifo" } },
    });
    if name == IDLE_POLICY {
        spec["lease"]["idle"] = "1s".into();
    }
    if edit.changes_backend {
        let (kind, field, value) = match backend {
            BackendSetup::Redis => ("redis", "keepTokens", json!("3h")),
            BackendSetup::Redlock => ("redlock", "keepTokens", json!("3h")),
            _ => ("postgres", "trustedRoles", json!(["postgres"])),
        };
        spec["backend"][kind][field] = value;
    }
    if edit.skips_replica_wait {
        spec["backend"]["redis"]["waitReplicas"] = 0.into();
    }
    if let Some(prefix) = edit.prefix {
        // The two policies must not share keys.
        spec["keys"] = json!({ "prefix": format!("{prefix}-{name}") });
    }

    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1",
        "kind": "LockPolicy",
        "metadata": { "name": name, "namespace": "e2e" },
        "spec": spec,
    });

    let temp_path = dir.join(format!(".{name}"));
    fs::write(&temp_path, policy.to_string()).expect("the directory is writable");
    fs::rename(temp_path, path).expect("the directory is writable");
}
