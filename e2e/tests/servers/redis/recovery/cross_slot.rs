//! Tests with a Cluster whose scripts cannot read another hash slot, as in some managed services.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{BackendHandle, wait_for},
    server::{free_port, redis::RedisServer},
};
use pawl_lock::backend::ErrorCategory;
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::pause_in;
use crate::redis::fixture::{attempt, open_cluster_backend, start_server};

const FLAG: &str = "allow-cross-slot-keys";
/// Harmless flags of the same length.
const OTHER_FLAGS: &str = "allow-stale,allow-oom";

/// A Cluster of one node, behind a proxy that takes [`FLAG`] from scripts.
struct ConfinedCluster {
    port: u16,
    _node: RedisServer,
    _proxy: JoinSet<()>,
}

impl ConfinedCluster {
    /// Starts a Cluster that ignores the flag wherever it follows `prefix`.
    async fn start(prefix: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let node = start_server(&[
            "cluster-enabled yes",
            &format!("cluster-port {}", free_port()),
            &format!("cluster-announce-port {port}"),
        ]);
        node.run::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
        let info = || node.run::<String>(&["CLUSTER", "INFO"]);
        wait_for("the node to serve its slots")
            .until(async || info().contains("cluster_state:ok"))
            .await;

        let address = node.address();
        let mut proxy = JoinSet::new();
        proxy.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(&address).await.unwrap();
                connections.spawn(forward(client, server, prefix));
            }
        });

        Self {
            port,
            _node: node,
            _proxy: proxy,
        }
    }

    fn open(&self, recovery_pause: bool) -> BackendHandle {
        let config = RedisConfig {
            recovery_pause,
            ..RedisConfig::new("")
        };
        open_cluster_backend(config, vec![format!("127.0.0.1:{}", self.port)])
    }
}

async fn forward(mut client: TcpStream, mut server: TcpStream, prefix: &str) {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let [flag, replacement] = [FLAG, OTHER_FLAGS].map(|flags| format!("{prefix}{flags}"));

    let requests = async {
        let mut buffer = vec![0; 1 << 20];
        while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
            let request = String::from_utf8_lossy(&buffer[..count]).replace(&flag, &replacement);
            drop(to_server.write_all(request.as_bytes()).await);
        }
    };
    tokio::select! {
        () = requests => {}
        _ = io::copy(&mut from_server, &mut to_client) => {}
    }
}

#[tokio::test]
async fn the_finding_and_the_error_name_the_cause_and_the_setting() {
    let cluster = ConfinedCluster::start("").await;
    let sidecar = cluster.open(true);

    let findings = sidecar.backend.check().await.unwrap();
    let fatal = findings.iter().find(|finding| finding.is_fatal).unwrap();
    assert_eq!(fatal.reason, "VersionUnsupported");
    let error = sidecar.expect_error(&attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Unsafe);
    for message in [&fatal.message, &error.to_string()] {
        for part in ["another hash slot", "recoveryPause: Disabled"] {
            assert!(message.contains(part), "{message}");
        }
    }

    cluster.open(false).expect_granted(&attempt()).await;
}

/// Only the acquire's script loses the flag, so the check finds nothing wrong.
#[tokio::test]
async fn a_refusal_that_no_check_explains_is_not_retried_at_once() {
    let cluster = ConfinedCluster::start("flags=").await;

    let retry_in = pause_in(cluster.open(true).acquire(&attempt()).await);

    assert!(retry_in >= Duration::from_millis(250), "{retry_in:?}");
}
