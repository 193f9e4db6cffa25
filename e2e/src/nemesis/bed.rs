//! The environment of a run: servers, sidecars, and a proxy for each connection between them.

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
        proxy::{Fault as Trouble, Proxy},
        redis::{RedisOptions, RedisServer},
        sentinel::{PRIMARY, SentinelOptions, SentinelSet},
        zookeeper::ensemble::ZookeeperEnsemble,
    },
    sidecar::Sidecar,
};

/// How long a Redis with a replica is silent before it is replaced. On a busy machine a server may be silent for a second without a
/// fault, and a failover without one would count as a violation.
const REPLACED_AFTER: Duration = Duration::from_secs(2);

/// The servers of a backend.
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

/// A sidecar, its policies, and its proxies to the servers.
pub(super) struct Pod {
    pub(super) sidecar: Sidecar,
    links: Vec<Proxy>,
    backend: Value,
    policies: TempDir,
}

/// A temporary change of a policy.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Edit {
    pub(super) ttl: Option<Duration>,
    pub(super) prefix: Option<&'static str>,
    pub(super) is_removed: bool,
    /// Whether locks are granted without waiting for replicas.
    pub(super) is_unconfirmed: bool,
}

/// The whole environment. Dropping it ends every process.
pub(super) struct Bed {
    pub(super) backend: Backend,
    pub(super) pods: Vec<Pod>,
    pub(super) servers: Servers,
    /// None if packets cannot be dropped; data is delayed instead.
    pub(super) packets: Option<Packets>,
}

impl Bed {
    pub(super) async fn start(backend: Backend, packets: Option<Packets>) -> Self {
        let servers = block_in_place(|| Servers::start(backend));
        let mut pods = Vec::new();
        for number in 0..SIDECARS {
            pods.push(Pod::start(backend, &servers, number).await);
        }
        // The first lock takes longer, because tables are created and Redlock nodes count only after the longest ttl.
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
            // The tests kill processes, not machines, and written data survives the end of a process without an fsync.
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

    /// The ports for sidecars.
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
            // They name each other.
            for link in &links {
                let proxies = links.iter().map(Proxy::port);
                link.rename(ports.iter().copied().zip(proxies));
            }
        }
        let mut environment = Vec::new();
        if !backend.is_best_effort() {
            // As the injector sets it: SIGTERM releases no lease of a policy for `Correctness`. The workers go on, so
            // the exception for `Efficiency` would show as a violation.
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
        let policies = TempDir::with_prefix("pawl-policies-").expect("the folder can be created");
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

    /// Changes its policies, or restores them.
    pub(super) fn edit(&self, backend: Backend, edit: Edit) {
        for name in [PLAIN, IDLE] {
            write(self.policies.path(), backend, &self.backend, name, edit);
        }
    }

    pub(super) fn set_links(&self, trouble: Trouble) {
        self.links.iter().for_each(|link| link.set(trouble));
    }

    /// The ports of its proxies to the servers.
    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.links.iter().map(Proxy::port)
    }

    pub(super) fn cut_links(&self) {
        self.links.iter().for_each(Proxy::cut);
    }

    /// Ends it with this signal, or after a timeout with SIGKILL, and restarts it.
    pub(super) async fn restart(&mut self, signal: Signal) {
        const PATIENCE: Duration = Duration::from_secs(5);
        self.sidecar.signal(signal);
        let ended = async {
            while !self.sidecar.has_ended() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        // If it does not end in time, the restart kills it.
        drop(tokio::time::timeout(PATIENCE, ended).await);
        self.sidecar.start_again().await;
    }
}

fn addresses(links: &[Proxy]) -> Vec<String> {
    let ports = links.iter().map(Proxy::port);
    ports.map(|port| format!("127.0.0.1:{port}")).collect()
}

/// The policy's `backend`, with the addresses of these proxies.
fn spec(backend: Backend, links: &[Proxy]) -> Value {
    let redis = |link: &Proxy| json!({ "url": format!("redis://127.0.0.1:{}", link.port()) });
    let postgres = |mode: &str| {
        let url = format!("postgres://postgres@127.0.0.1:{}/postgres", links[0].port());
        json!({ "postgres": { "url": url, "mode": mode } })
    };
    match backend {
        Backend::Redis => json!({ "redis": redis(&links[0]) }),
        // With one replica, each lock that it confirmed survives a failover.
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
            json!({ "bucket": { "url": bucket::URL, "region": bucket::REGION, "endpoint": endpoint } })
        }
        Backend::Kubernetes => json!({ "kubernetes": {} }),
    }
}

/// Replaces a policy atomically, as the kubelet does.
fn write(folder: &Path, backend: Backend, document: &Value, name: &str, edit: Edit) {
    let path = folder.join(format!("{name}.json"));
    if edit.is_removed {
        fs::remove_file(path).expect("the policy is there");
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
        // The two policies must have separate keys.
        spec["keys"] = json!({ "prefix": format!("{prefix}-{name}") });
    }
    let policy = json!({
        "apiVersion": "pawl.dev/v1alpha1",
        "kind": "LockPolicy",
        "metadata": { "name": name, "namespace": "e2e" },
        "spec": spec,
    });
    let draft = folder.join(format!(".{name}"));
    fs::write(&draft, policy.to_string()).expect("the folder can be written");
    fs::rename(draft, path).expect("the folder can be written");
}
