//! Starts the servers and the sidecars, with a proxy between each sidecar and each server.

use std::{ffi::OsString, fs, path::Path, time::Duration};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{task::block_in_place, time::sleep};

use super::{
    plan::{Backend, SIDECARS},
    turn::{IDLE, MAX_HOLD, PLAIN},
};
use crate::{
    server::{
        bucket::{self, BucketServer},
        cluster::RedisClusterSet,
        etcd::{EtcdServer, cluster::EtcdCluster},
        kubernetes::{Access, KubernetesServer},
        packets::Packets,
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::{Fault as ProxyFault, Proxy},
        redis::{RedisOptions, RedisServer},
        sentinel::{PRIMARY, SentinelOptions, SentinelSet},
        zookeeper::ensemble::ZookeeperEnsemble,
    },
    sidecar::Sidecar,
};

/// How long a Redis primary must be unresponsive before its replica replaces it. On a busy machine
/// a healthy server may not respond for a second, and the resulting failover would be reported as a
/// violation.
const REPLACED_AFTER: Duration = Duration::from_secs(2);

/// The running servers of the backend under test.
pub(super) enum Servers {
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
pub(super) struct Pod {
    pub(super) sidecar: Sidecar,
    links: Vec<Proxy>,
    /// The `spec.backend` of the pod's policies.
    backend: Value,
    policies: TempDir,
}

/// A temporary change to the policies. The default value restores the original ones.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Edit {
    pub(super) ttl: Option<Duration>,
    pub(super) prefix: Option<&'static str>,
    pub(super) is_removed: bool,
    /// Whether locks are granted without waiting for replicas.
    pub(super) is_unconfirmed: bool,
}

/// All servers and sidecars of a run. Dropping the harness kills their processes.
pub(super) struct Bed {
    pub(super) backend: Backend,
    pub(super) pods: Vec<Pod>,
    pub(super) servers: Servers,
    /// Drops packets. If this is `None`, data is delayed instead.
    pub(super) packets: Option<Packets>,
}

impl Bed {
    pub(super) async fn start(backend: Backend, packets: Option<Packets>) -> Self {
        let servers = block_in_place(|| Servers::start(backend));
        let mut pods = Vec::new();
        for number in 0..SIDECARS {
            pods.push(Pod::start(backend, &servers, number).await);
        }

        // The first acquire is slow: tables have to be created, and Redlock nodes only count
        // towards the quorum once they have been up for the maximum ttl.
        for pod in &pods {
            pod.until_it_grants().await;
        }

        Self {
            backend,
            pods,
            servers,
            packets,
        }
    }
}

impl Servers {
    fn start(backend: Backend) -> Self {
        let options = |appendonly| RedisOptions {
            appendonly,
            // The tests kill processes, not machines, so written data survives without an fsync.
            directives: vec!["appendfsync no".to_owned()],
            ..RedisOptions::default()
        };
        let redis = |appendonly| RedisServer::start(options(appendonly));

        match backend {
            Backend::Redis => Self::Redis(vec![redis(true)]),
            Backend::Sentinel => Self::Sentinel(SentinelSet::start_with(SentinelOptions {
                down_after: REPLACED_AFTER,
                servers: options(true),
                ..SentinelOptions::default()
            })),
            Backend::Cluster => {
                Self::Cluster(RedisClusterSet::start_with(REPLACED_AFTER, options(true)))
            }
            Backend::Redlock => Self::Redis((0..3).map(|_| redis(false)).collect()),
            Backend::Advisory | Backend::Row => {
                Self::Postgres(PostgresServer::start(PostgresOptions::default()), None)
            }
            Backend::Pooled => {
                let server = PostgresServer::start(PostgresOptions::default());
                let pooler = PgBouncer::start(&server, "transaction", 10);
                Self::Postgres(server, Some(pooler))
            }
            Backend::Etcd => Self::Etcd(EtcdCluster::start(3)),
            Backend::Zookeeper => {
                Self::Zookeeper(ZookeeperEnsemble::start(Duration::from_millis(500), 10))
            }
            Backend::Bucket => Self::Bucket(BucketServer::minio(None)),
            Backend::Kubernetes => Self::Kubernetes(KubernetesServer::start()),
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

impl Pod {
    async fn start(backend: Backend, servers: &Servers, number: usize) -> Self {
        let mut links = Vec::new();
        let ports = servers.ports();
        for port in &ports {
            links.push(Proxy::start(*port).await);
        }

        if matches!(servers, Servers::Sentinel(_) | Servers::Cluster(_)) {
            // These servers tell clients each other's addresses, so the proxies must replace the
            // ports in responses with those of the matching proxies.
            for link in &links {
                let proxies = links.iter().map(Proxy::port);
                link.rename(ports.iter().copied().zip(proxies));
            }
        }

        let mut environment = Vec::new();
        if !backend.is_best_effort() {
            // The injector sets this too. Even so, SIGTERM must release no lease of a `Correctness`
            // policy. `Efficiency` policies are left out: their leases may be released, which would
            // be reported as a violation because the workers keep running.
            environment.push(("PAWL_ON_TERM", OsString::from("release")));
        }
        if backend == Backend::Bucket {
            environment.extend(bucket::IDENTITY.map(|(name, value)| (name, value.into())));
        }
        if let Servers::Kubernetes(server) = servers {
            let verbs = ["get", "list", "watch", "create", "update", "delete"];
            let access = Access::default().allow("coordination.k8s.io", &["leases"], &verbs);
            let account = server.account("e2e", "app", &access).await;
            let url = format!("https://127.0.0.1:{}", links[0].port());
            let path = OsString::from(server.kubeconfig_at(&account, &url));
            environment.push(("KUBECONFIG", path));
        }

        let policies =
            TempDir::with_prefix("pawl-policies-").expect("the directory can be created");
        let document = spec(backend, &links);
        for name in [PLAIN, IDLE] {
            write(policies.path(), backend, &document, name, Edit::default());
        }

        let name = format!("pod-{number}");
        Self {
            sidecar: Sidecar::start_with(&environment, &name, policies.path()).await,
            links,
            backend: document,
            policies,
        }
    }

    /// Waits until the sidecar grants a lock, and panics if that takes more than about 30 s.
    async fn until_it_grants(&self) {
        let path = format!("/v1/locks/{PLAIN}/first");
        for _ in 0..600 {
            if let Ok(mut caller) = self.sidecar.connect().await
                && caller.cycle(&path, "").await.is_ok()
            {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }

        panic!("no lock within 30 s: {}", self.sidecar.log());
    }

    /// Rewrites both of the pod's policies with `edit` applied.
    pub(super) fn edit(&self, backend: Backend, edit: Edit) {
        for name in [PLAIN, IDLE] {
            write(self.policies.path(), backend, &self.backend, name, edit);
        }
    }

    pub(super) fn set_links(&self, trouble: ProxyFault) {
        self.links.iter().for_each(|link| link.set(trouble));
    }

    /// Returns the ports that the pod's proxies listen on.
    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.links.iter().map(Proxy::port)
    }

    pub(super) fn cut_links(&self) {
        self.links.iter().for_each(Proxy::cut);
    }

    /// Sends `signal` to the sidecar, waits for it to exit, and restarts it.
    pub(super) async fn restart(&mut self, signal: Signal) {
        const PATIENCE: Duration = Duration::from_secs(5);

        self.sidecar.signal(signal);
        let ended = async {
            while !self.sidecar.has_ended() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        // If the sidecar does not exit in time, the restart kills it.
        drop(tokio::time::timeout(PATIENCE, ended).await);

        self.sidecar.start_again().await;
    }
}

fn addresses(links: &[Proxy]) -> Vec<String> {
    let ports = links.iter().map(Proxy::port);
    ports.map(|port| format!("127.0.0.1:{port}")).collect()
}

/// Builds a policy's `spec.backend`, which reaches the servers through `proxies`.
fn spec(backend: Backend, links: &[Proxy]) -> Value {
    let redis = |link: &Proxy| json!({ "url": format!("redis://127.0.0.1:{}", link.port()) });
    let postgres = |mode: &str| {
        let url = format!("postgres://postgres@127.0.0.1:{}/postgres", links[0].port());
        json!({ "postgres": { "url": url, "mode": mode } })
    };

    match backend {
        Backend::Redis => json!({ "redis": redis(&links[0]) }),
        // There is only one replica, so every lock that it has acknowledged survives a failover.
        Backend::Sentinel => {
            let sentinel = json!({ "masterName": PRIMARY, "nodes": addresses(&links[..3]) });
            json!({ "redis": { "sentinel": sentinel, "waitReplicas": 1 } })
        }
        Backend::Cluster => {
            let cluster = json!({ "nodes": addresses(links) });
            json!({ "redis": { "cluster": cluster, "waitReplicas": 1 } })
        }
        Backend::Redlock => {
            let nodes: Vec<_> = links.iter().map(redis).collect();
            json!({ "redlock": { "nodes": nodes } })
        }
        Backend::Advisory => postgres("Advisory"),
        Backend::Row | Backend::Pooled => postgres("Row"),
        Backend::Etcd => {
            let url = |link: &Proxy| format!("http://127.0.0.1:{}", link.port());
            let urls: Vec<_> = links.iter().map(url).collect();
            json!({ "etcd": { "endpoints": urls } })
        }
        Backend::Zookeeper => {
            json!({ "zookeeper": { "servers": addresses(links) } })
        }
        Backend::Bucket => {
            let endpoint = format!("http://127.0.0.1:{}", links[0].port());
            json!({
                "bucket": { "url": bucket::URL, "region": bucket::REGION, "endpoint": endpoint }
            })
        }
        Backend::Kubernetes => json!({ "kubernetes": {} }),
    }
}

/// Replaces a policy file atomically, as the kubelet does, or removes it if `edit` says so.
fn write(folder: &Path, backend: Backend, document: &Value, name: &str, edit: Edit) {
    let path = folder.join(format!("{name}.json"));
    if edit.is_removed {
        fs::remove_file(path).expect("the policy file exists");
        return;
    }

    let text = |time: Duration| format!("{}ms", time.as_millis());
    let mut spec = json!({
        "purpose": if backend.is_best_effort() { "Efficiency" } else { "Correctness" },
        "backend": document,
        "lease": {
            "ttl": text(edit.ttl.unwrap_or(backend.ttl())),
            "maxTtl": text(backend.max_ttl()),
            "maxHold": text(MAX_HOLD),
        },
        "acquire": { "order": if backend == Backend::Redlock { "Any" } else { "Fifo" } },
    });
    if name == IDLE {
        spec["lease"]["idle"] = "1s".into();
    }
    if edit.is_unconfirmed {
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

    let draft = folder.join(format!(".{name}"));
    fs::write(&draft, policy.to_string()).expect("the directory is writable");
    fs::rename(draft, path).expect("the directory is writable");
}
