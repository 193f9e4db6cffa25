//! Tests that the sidecar's default limits fit into the chart's default memory limit.

use std::{ops::Range, path::Path, time::Duration};

use futures::future::join_all;
use pawl_e2e::{
    cluster::cgroups::MemoryCgroup,
    server::{etcd::EtcdServer, proxy::TcpProxy},
    sidecar::{SidecarProcess, requests::metric},
};
use pawl_fixtures::sidecar::raw::{RawConnection, format_request};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tokio::time::sleep;

/// The limit in `charts/pawl/values.yaml`.
const MEMORY_LIMIT: u64 = 640 << 20;
/// The default of `--max-waiters`.
const MAX_WAITERS: usize = 10_000;
/// The default of `--max-leases`.
const MAX_LEASES: usize = 40_000;
/// The limits in `sidecar/src/api/limits.rs`.
const MAX_STREAMS: usize = 12_288;
const MAX_CONNECTIONS: usize = 13_312;
const CONNECTIONS: usize = 16;

/// Returns a key of nearly the greatest length.
fn long_key(number: usize) -> String {
    format!("{number:0>250}")
}

/// Requests a stream for each key, and checks that its first event or its problem has `expected`.
fn open_streams(socket: &Path, keys: &[String], expected: &str) -> Vec<RawConnection> {
    let send = |key: &String| {
        let path = SidecarProcess::lock_path(key);
        let accept = "Accept: text/event-stream\r\n";
        let request = format_request("POST", &path, accept, r#"{"wait":"10m"}"#);

        let mut connection = RawConnection::connect_unix(socket);
        connection.send(request);
        connection
    };

    // Connections whose request has not been read yet count as idle, and can be evicted.
    let mut streams = Vec::new();
    for batch in keys.chunks(128) {
        let sent: Vec<_> = batch.iter().map(send).collect();
        for (key, mut connection) in batch.iter().zip(sent) {
            let mut response = connection.read_until(b"}");
            while response.contains("overloaded") {
                connection = send(key);
                response = connection.read_until(b"}");
            }
            assert!(response.contains(expected), "{response}");
            streams.push(connection);
        }
    }
    streams
}

/// Acquires the keys with these numbers, without streams.
async fn acquire_all(sidecar: &SidecarProcess, numbers: Range<usize>) {
    let callers = (0..CONNECTIONS).map(async |first| {
        let mut connection = sidecar.connect().await.unwrap();
        for number in numbers.clone().skip(first).step_by(CONNECTIONS) {
            let path = SidecarProcess::lock_path(&long_key(number));
            while let Err(error) = connection.acquire(&path, "").await {
                let is_overloaded = error.to_string().contains("overloaded");
                assert!(is_overloaded, "{error}\n{}", sidecar.log());
                sleep(Duration::from_millis(100)).await;
            }
        }
    });
    join_all(callers).await;
}

/// All limits are reached at once, with long keys and as many streams as possible. Then the
/// backend's connection is cut. The backend is etcd, whose leases are larger than those on Redis
/// and Postgres. Opening streams blocks this thread, so the proxy needs another.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "fills a sidecar with 40,000 leases and 12,288 streams"]
async fn callers_get_429_before_the_kernel_kills_the_sidecar() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();

    let etcd = EtcdServer::start();
    let proxy = TcpProxy::start(etcd.port()).await;
    let endpoint = format!("http://127.0.0.1:{}", proxy.port());
    let spec = json!({
        "backend": { "etcd": { "endpoints": [endpoint] } },
        // A debug build on a busy machine needs this long to renew all leases.
        "lease": { "ttl": "60s" },
        "acquire": { "maxWait": "10m" },
        "keys": { "maxHeld": 100_000, "maxWaiters": 100_000 },
    });
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("pawl.sock");

    // The cgroup is declared first, so that it is removed after the sidecar has ended.
    let cgroup;
    // glibc then writes to all that it allocates. In a fresh process, the unused part of a buffer
    // would take no memory, but it does once the heap has been reused.
    let environment = [
        ("PAWL_SOCKET", socket.clone().into()),
        ("MALLOC_PERTURB_", "1".into()),
    ];
    let sidecar = SidecarProcess::start_with_env(&environment, "sidecar", &spec).await;
    cgroup = MemoryCgroup::confine(sidecar.pid(), MEMORY_LIMIT).expect("this test needs root");

    // Nothing is admitted once one limit is reached, so leave room for a last lease.
    let keys = |numbers: Range<usize>| numbers.map(long_key).collect::<Vec<_>>();
    let holder_count = MAX_STREAMS - MAX_WAITERS;
    let _holders = open_streams(&socket, &keys(1..holder_count), "event: granted");
    acquire_all(&sidecar, holder_count..MAX_LEASES).await;
    let _waiters = open_streams(&socket, &keys(1..MAX_WAITERS), "event: queued");
    let _last_holder = open_streams(&socket, &keys(0..1), "event: granted");
    // Idle connections take all that are left, and then evict each other.
    let idle_count = 2 * (MAX_CONNECTIONS - MAX_STREAMS);
    let _idle = open_streams(&socket, &keys(0..idle_count), "limit_reached");

    let renewals = async || metric(&sidecar, "pawl_lease_renewals_total").await;
    let renewed_before = renewals().await;
    proxy.close_connections();
    while renewals().await < renewed_before + MAX_LEASES as u64 {
        assert_eq!(metric(&sidecar, "pawl_leases_lost_total").await, 0);
        sleep(Duration::from_millis(500)).await;
    }

    let peak = cgroup.peak_bytes().unwrap();
    println!("the sidecar used at most {} MiB", peak >> 20);
    assert!(peak < MEMORY_LIMIT / 10 * 9, "{peak} bytes leave no room");
}
