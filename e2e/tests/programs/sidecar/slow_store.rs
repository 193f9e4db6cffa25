//! Tests that leases survive a store that is healthy but slow.

use std::time::Duration;

use pawl_e2e::{
    server::{
        bucket::{self, BucketServer},
        etcd::EtcdServer,
        proxy::{ProxyFault, TcpProxy},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call, send_request},
    },
};
use serde_json::json;
use tokio::time::sleep;

const WAIT: &str = r#"{"wait":"1m"}"#;

/// Starts a sidecar that reaches the bucket at `port`.
async fn start_sidecar(port: u16, ttl: &str) -> SidecarProcess {
    let spec = json!({
        "backend": BucketServer::backend_at(port),
        "lease": { "ttl": ttl },
        "acquire": { "maxWait": "1m" },
    });

    let environment = bucket::CREDENTIALS_ENV.map(|(name, value)| (name, value.into()));
    SidecarProcess::start_with_env(&environment, "sidecar", &spec).await
}

async fn assert_held(sidecar: &SidecarProcess, lease: &str) {
    let response = call(sidecar, "GET", lease, "").await;
    assert_eq!(response.status, 200, "{response:?}\n{}", sidecar.log());
}

#[tokio::test]
#[ignore = "waits for many slow responses"]
async fn a_lease_survives_slow_responses_that_fit_into_its_ttl() {
    let server = BucketServer::minio(None);
    let distant = TcpProxy::start_with_delay(server.port(), Duration::from_millis(800)).await;
    let proxy = TcpProxy::start(distant.port()).await;
    let sidecar = start_sidecar(proxy.port(), "30s").await;
    let (lease, _) = acquire(&sidecar, "held", WAIT).await;

    // Nearly every renewal has a response that takes more than 2 s.
    for _ in 0..12 {
        proxy.set_fault(ProxyFault::DelayResponses);
        sleep(Duration::from_millis(2_500)).await;
        proxy.set_fault(ProxyFault::None);
        sleep(Duration::from_millis(500)).await;
    }

    assert_held(&sidecar, &lease).await;
}

#[tokio::test]
#[ignore = "waits for many slow responses"]
async fn waiters_for_other_keys_cost_no_lease() {
    let server = BucketServer::minio(None);
    let distant = TcpProxy::start_with_delay(server.port(), Duration::from_millis(300)).await;
    let holder = start_sidecar(server.port(), "1m").await;
    let sidecar = start_sidecar(distant.port(), "10s").await;

    let busy_keys: Vec<_> = (0..250).map(|number| format!("busy/{number}")).collect();
    for key in &busy_keys {
        acquire(&holder, key, WAIT).await;
    }
    let mut leases = Vec::new();
    for number in 0..6 {
        let (lease, _) = acquire(&sidecar, &format!("held/{number}"), WAIT).await;
        leases.push(lease);
    }

    let _waiters: Vec<_> = busy_keys
        .iter()
        .map(|key| send_request(sidecar.api, "POST", &SidecarProcess::lock_path(key), WAIT))
        .collect();
    sleep(Duration::from_secs(30)).await;

    for lease in &leases {
        assert_held(&sidecar, lease).await;
    }
}

/// With several members, a connection gets less time, because another member can be tried.
#[tokio::test]
#[ignore = "waits for many slow responses"]
async fn a_long_lease_survives_an_etcd_whose_responses_take_over_a_second() {
    let server = EtcdServer::start();
    let distant = TcpProxy::start_with_delay(server.port(), Duration::from_millis(1_200)).await;
    let endpoints =
        ["127.0.0.1", "localhost"].map(|host| format!("http://{host}:{}", distant.port()));
    let spec = json!({
        "backend": { "etcd": { "endpoints": endpoints } },
        "lease": { "ttl": "40s" },
        "acquire": { "maxWait": "1m" },
    });
    let sidecar = SidecarProcess::start(&spec).await;
    let (lease, _) = acquire(&sidecar, "held", WAIT).await;

    sleep(Duration::from_secs(42)).await;
    assert_held(&sidecar, &lease).await;
}
