//! The servers that the scenarios share. Each starts on its first use, and each test has its own
//! keys.

use std::{ffi::OsString, sync::OnceLock, time::Duration};

use pawl_e2e::server::{
    bucket::{self, BucketServer},
    etcd::EtcdServer,
    kubernetes::KubernetesServer,
    postgres::{PostgresOptions, PostgresServer},
    redis::{RedisOptions, RedisServer},
    zookeeper::ZookeeperServer,
};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

fn redis() -> &'static RedisServer {
    static SERVER: OnceLock<RedisServer> = OnceLock::new();
    SERVER.get_or_init(|| RedisServer::start(RedisOptions::default()))
}

fn redlock_nodes() -> &'static [RedisServer; 3] {
    static SERVER: OnceLock<[RedisServer; 3]> = OnceLock::new();
    SERVER.get_or_init(|| [(); 3].map(|()| RedisServer::start(RedisOptions::default())))
}

fn postgres() -> &'static PostgresServer {
    static SERVER: OnceLock<PostgresServer> = OnceLock::new();
    SERVER.get_or_init(|| PostgresServer::start(PostgresOptions::default()))
}

fn etcd() -> &'static EtcdServer {
    static SERVER: OnceLock<EtcdServer> = OnceLock::new();
    SERVER.get_or_init(EtcdServer::start)
}

fn zookeeper() -> &'static ZookeeperServer {
    static SERVER: OnceLock<ZookeeperServer> = OnceLock::new();
    SERVER.get_or_init(|| ZookeeperServer::start(Duration::from_millis(500)))
}

fn minio() -> &'static BucketServer {
    static SERVER: OnceLock<BucketServer> = OnceLock::new();
    SERVER.get_or_init(|| BucketServer::minio(None))
}

/// Starts an API server, and returns the path of its kubeconfig.
async fn kubeconfig() -> OsString {
    static SERVER: OnceCell<(KubernetesServer, OsString)> = OnceCell::const_new();
    let start = async || {
        let server = KubernetesServer::start();
        server.create_namespace("e2e").await;
        let path = server.kubeconfig(server.admin()).into();
        (server, path)
    };
    SERVER.get_or_init(start).await.1.clone()
}

/// Returns the spec of a policy for one of the shared servers. `advisory` and `row` are the two
/// modes of Postgres.
pub(super) fn spec(backend: &str) -> Value {
    let postgres_spec = |mode: &str| {
        let url = postgres()
            .url()
            .replace("postgres://", "postgres://postgres@");
        json!({ "postgres": { "url": url, "mode": mode } })
    };

    let ttl = match backend {
        "kubernetes" | "bucket" => "5s",
        _ => "2s",
    };
    let (backend, acquire) = match backend {
        "redis" => (json!({ "redis": { "url": redis().url() } }), json!({})),
        "redlock" => {
            let nodes: Vec<_> = redlock_nodes()
                .iter()
                .map(|node| json!({ "url": node.url() }))
                .collect();
            // For this ttl the default timeout is 100 ms, which a busy machine can exceed.
            (
                json!({ "redlock": { "nodes": nodes, "nodeTimeout": "400ms" } }),
                json!({ "order": "Any" }),
            )
        }
        "advisory" => (postgres_spec("Advisory"), json!({})),
        "etcd" => (
            json!({ "etcd": { "endpoints": [etcd().url()] } }),
            json!({}),
        ),
        "zookeeper" => {
            let server = format!("127.0.0.1:{}", zookeeper().port());
            let zookeeper = json!({ "servers": [server] });
            (json!({ "zookeeper": zookeeper }), json!({}))
        }
        "kubernetes" => (json!({ "kubernetes": {} }), json!({})),
        "bucket" => {
            let endpoint = format!("http://127.0.0.1:{}", minio().port());
            let bucket =
                json!({ "url": bucket::URL, "region": bucket::REGION, "endpoint": endpoint });
            (json!({ "bucket": bucket }), json!({}))
        }
        "row" => (postgres_spec("Row"), json!({})),
        _ => panic!("there is no backend {backend}"),
    };

    json!({ "backend": backend, "lease": { "ttl": ttl, "maxTtl": ttl }, "acquire": acquire })
}

/// Returns the variables with which a sidecar reaches one of the shared servers.
pub(super) async fn environment(backend: &str) -> Vec<(&'static str, OsString)> {
    match backend {
        "kubernetes" => vec![("KUBECONFIG", kubeconfig().await)],
        "bucket" => bucket::CREDENTIALS_ENV
            .map(|(name, value)| (name, value.into()))
            .into(),
        _ => Vec::new(),
    }
}

/// Returns the ports that the [`spec`] of a backend names.
pub(super) fn ports(backend: &str) -> Vec<u16> {
    match backend {
        "redis" => vec![redis().port()],
        "redlock" => redlock_nodes().iter().map(RedisServer::port).collect(),
        "advisory" | "row" => vec![postgres().port()],
        "etcd" => vec![etcd().port()],
        "zookeeper" => vec![zookeeper().port()],
        _ => panic!("the spec of {backend} names no port"),
    }
}
