//! The servers that the scenarios share. Each starts on its first use, and each test has its own
//! keys.

use std::{ffi::OsString, sync::OnceLock, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::server::{
    bucket::{self, BucketServer},
    etcd::EtcdServer,
    kubernetes::KubernetesServer,
    postgres::{PostgresOptions, PostgresServer},
    redis::{RedisOptions, RedisServer},
    redlock::RedisNodes,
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
    let ttl = match backend {
        "kubernetes" | "bucket" => "5s",
        _ => "2s",
    };
    let backend_spec = match backend {
        "redis" => redis().backend(),
        "redlock" => RedisNodes::backend_of(redlock_nodes()),
        "advisory" => postgres().backend(PostgresMode::Advisory),
        "row" => postgres().backend(PostgresMode::Row),
        "etcd" => etcd().backend(),
        "zookeeper" => zookeeper().backend(),
        "kubernetes" => json!({ "kubernetes": {} }),
        "bucket" => minio().backend(),
        _ => panic!("there is no backend {backend}"),
    };

    let lease = json!({ "ttl": ttl, "maxTtl": ttl });
    let mut spec = json!({ "backend": backend_spec, "lease": lease, "acquire": {} });
    if backend == "redlock" {
        // For this ttl the default timeout is 100 ms, which a busy machine can exceed.
        spec["backend"]["redlock"]["nodeTimeout"] = "400ms".into();
        spec["acquire"]["order"] = "Any".into();
    }
    spec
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
