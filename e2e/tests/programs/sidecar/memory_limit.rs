//! Tests that the sidecar's default limits fit into the chart's default memory limit.

use std::{
    io::{Read as _, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

use futures::future::join_all;
use pawl_e2e::{
    cluster::cgroups::MemoryCgroup,
    sidecar::SidecarProcess,
    sidecar::requests::{acquire, metric, start_redis},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tokio::time::sleep;

/// The limit in `charts/pawl/values.yaml`.
const MEMORY_LIMIT: u64 = 256 << 20;
/// The default of `--max-waiters`.
const MAX_WAITERS: usize = 10_000;
/// The default of `--max-leases`.
const MAX_LEASES: usize = 40_000;
const CONNECTIONS: usize = 16;

/// Returns a key of nearly the greatest length.
fn long_key(number: usize) -> String {
    format!("{number:0>250}")
}

/// Sends a request for a key that is held, without reading the response.
fn start_waiter(socket: &Path) -> UnixStream {
    let body = r#"{"wait":"10m"}"#;
    let request = format!(
        "POST {} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        SidecarProcess::lock_path("busy"),
        body.len()
    );

    let mut connection = UnixStream::connect(socket).unwrap();
    connection.write_all(request.as_bytes()).unwrap();
    connection
}

/// Acquires fresh keys until the limit refuses one, and returns how many it got.
async fn fill_with_leases(sidecar: &SidecarProcess) -> usize {
    let callers = (0..CONNECTIONS).map(async |first| {
        let mut connection = sidecar.connect().await.unwrap();
        let mut granted = 0;
        loop {
            let path = SidecarProcess::lock_path(&long_key(first + granted * CONNECTIONS));
            match connection.acquire(&path, "").await {
                Ok(_) => granted += 1,
                Err(error) if error.to_string().contains("overloaded") => {
                    sleep(Duration::from_millis(100)).await;
                }
                Err(error) if error.to_string().contains("limit_reached") => return granted,
                Err(error) => panic!("{error}\n{}", sidecar.log()),
            }
        }
    });
    join_all(callers).await.into_iter().sum()
}

/// All limits are reached at once, with long keys, and then the backend's connection is cut.
#[tokio::test]
#[ignore = "fills a sidecar with 40,000 leases"]
async fn callers_get_429_before_the_kernel_kills_the_sidecar() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();

    let redis = start_redis(&[]);
    let spec = json!({
        "backend": { "redis": { "url": redis.url() } },
        // A debug build on a busy machine needs this long to renew all leases.
        "lease": { "ttl": "60s" },
        "acquire": { "maxWait": "10m" },
        "keys": { "maxHeld": 100_000, "maxWaiters": 100_000 },
    });
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("pawl.sock");

    // The cgroup is declared first, so that it is removed after the sidecar has ended.
    let cgroup;
    let environment = [("PAWL_SOCKET", socket.clone().into())];
    let sidecar = SidecarProcess::start_with_env(&environment, "sidecar", &spec).await;
    cgroup = MemoryCgroup::confine(sidecar.pid(), MEMORY_LIMIT).expect("this test needs root");

    // At the limit of waiters nothing is admitted, so leave room for the callers of fresh keys.
    acquire(&sidecar, "busy", "").await;
    let mut waiters = Vec::new();
    while waiters.len() < MAX_WAITERS - CONNECTIONS {
        waiters.extend((0..CONNECTIONS).map(|_| start_waiter(&socket)));
        // Connections whose request has not been read yet count as idle, which has a limit too.
        while waiters.len() % 256 == 0
            && metric(&sidecar, "pawl_lock_waiters").await < waiters.len() as u64
        {
            sleep(Duration::from_millis(5)).await;
        }
    }

    let leases = fill_with_leases(&sidecar).await + 1;
    assert!(leases.abs_diff(MAX_LEASES) <= CONNECTIONS, "{leases}");
    let mut status_line = [0; 12];
    start_waiter(&socket).read_exact(&mut status_line).unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 429");

    let renewals = async || metric(&sidecar, "pawl_lease_renewals_total").await;
    let renewed_before = renewals().await;
    redis.kill_clients();
    while renewals().await < renewed_before + leases as u64 {
        assert_eq!(metric(&sidecar, "pawl_leases_lost_total").await, 0);
        sleep(Duration::from_millis(500)).await;
    }

    let peak = cgroup.peak_bytes().unwrap();
    println!("the sidecar used at most {} MiB", peak >> 20);
    assert!(peak < MEMORY_LIMIT / 10 * 9, "{peak} bytes leave no room");
}
