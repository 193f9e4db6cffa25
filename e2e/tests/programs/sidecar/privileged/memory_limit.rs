//! Tests that the sidecar's default limits fit into the chart's default memory limit.
//!
//! `make test-all` selects an optimized sidecar with `PAWL_PROGRAMS`. A debug build needs a whole
//! core for this load, and loses leases if it gets less.

use std::{io, ops::Range, path::Path, time::Duration};

use futures::future::join_all;
use pawl_e2e::{
    cluster::cgroups::MemoryCgroup,
    server::{etcd::EtcdServer, proxy::TcpProxy},
    sidecar::{SidecarProcess, requests::metric},
};
use pawl_fixtures::sidecar::{TEST_TIMEOUT, raw::format_request};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_buf, sink},
    net::UnixStream,
    task::JoinSet,
    time::{sleep, timeout},
};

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

/// Requests a stream, and checks that its first event or its problem has `expected`.
async fn open_stream(socket: &Path, key: &str, expected: &str) -> BufReader<UnixStream> {
    let path = SidecarProcess::lock_path(key);
    let accept = "Accept: text/event-stream\r\n";
    let request = format_request("POST", &path, accept, r#"{"wait":"10m"}"#);

    loop {
        let mut connection = BufReader::new(UnixStream::connect(socket).await.unwrap());
        connection.write_all(request.as_bytes()).await.unwrap();

        let mut response = Vec::new();
        let read = connection.read_until(b'}', &mut response);
        timeout(TEST_TIMEOUT, read).await.unwrap().unwrap();

        let response = String::from_utf8(response).unwrap();
        if !response.contains("overloaded") {
            assert!(response.contains(expected), "{response}");
            return connection;
        }

        // Without a pause, these requests would take the CPU time that the renewals need.
        sleep(Duration::from_secs(1)).await;
    }
}

/// Opens a stream for each key, and reads them until the result is dropped. The kernel charges
/// unread events to the sidecar, so the peak would otherwise grow with the duration of the test.
async fn open_streams(socket: &Path, keys: &[String], expected: &str) -> JoinSet<io::Result<u64>> {
    // Connections whose request has not been read yet count as idle, and can be evicted.
    let mut readers = JoinSet::new();
    for batch in keys.chunks(128) {
        let opened = batch.iter().map(|key| open_stream(socket, key, expected));
        for mut stream in join_all(opened).await {
            readers.spawn(async move { copy_buf(&mut stream, &mut sink()).await });
        }
    }
    readers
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
/// and Postgres. Reading the streams must not delay the proxy, so there are several threads.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "fills a sidecar with 40,000 leases and 12,288 streams"]
async fn callers_get_429_before_the_kernel_kills_the_sidecar() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();

    let etcd = EtcdServer::start();
    let proxy = TcpProxy::start(etcd.port()).await;
    let spec = json!({
        "backend": EtcdServer::backend_at([proxy.port()]),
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
    let _holders = open_streams(&socket, &keys(1..holder_count), "event: granted").await;
    acquire_all(&sidecar, holder_count..MAX_LEASES).await;
    let _waiters = open_streams(&socket, &keys(1..MAX_WAITERS), "event: queued").await;
    let _last_holder = open_streams(&socket, &keys(0..1), "event: granted").await;
    // Idle connections take all that are left, and then evict each other.
    let idle_count = 2 * (MAX_CONNECTIONS - MAX_STREAMS);
    let _idle = open_streams(&socket, &keys(0..idle_count), "limit_reached").await;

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
