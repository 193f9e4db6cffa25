//! Tests a lease while Redis closes all client connections every 200 ms for a minute.

use std::time::Duration;

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};
use pawl_fixtures::evidence::Evidence;
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

const TEST_DURATION: Duration = Duration::from_secs(60);
const KILL_INTERVAL: Duration = Duration::from_millis(200);
const TTL: Duration = Duration::from_secs(5);

/// The lease survives, no other sidecar gets its key, and the sidecars do not accumulate
/// connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "kills connections for a minute"]
async fn a_lease_survives_killed_connections() {
    let _evidence = Evidence::collect("killed-connections");
    let server = RedisServer::start(RedisOptions::default());
    let spec = json!({
        "backend": server.backend(),
        "lease": {"ttl": format!("{}s", TTL.as_secs())},
    });
    let (holder, other) = tokio::join!(
        SidecarProcess::start_with_identity("holder", &spec),
        SidecarProcess::start_with_identity("other", &spec)
    );

    let path = SidecarProcess::lock_path("held");
    let connection = holder.connect().await.unwrap();
    let mut stream = connection.acquire_stream(&path, "{}").await.unwrap();
    let (event, _) = stream.next().await.unwrap().unwrap();
    assert_eq!(event, "granted");

    let mut stream_reader = JoinSet::new();
    stream_reader.spawn(async move {
        let start = Instant::now();
        let mut renewals = 0_u32;
        while start.elapsed() < TEST_DURATION {
            let (event, data) = timeout(TTL, stream.next()).await.unwrap().unwrap().unwrap();
            assert_ne!(event, "lost", "{data} after {:?}", start.elapsed());
            renewals += u32::from(event == "renewed");
        }
        // Return the stream, because closing it would release the lease.
        (renewals, stream)
    });

    let mut caller = other.connect().await.unwrap();
    let mut max_sockets = 0;
    let mut kills = 0_u32;
    let mut refusals = 0_u32;
    let mut failures = 0_u32;
    let mut ticks = interval(KILL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let start = Instant::now();
    while start.elapsed() < TEST_DURATION {
        ticks.tick().await;

        server.kill_clients();
        kills += 1;
        match caller.acquire(&path, "").await {
            Ok(lease) => panic!("a second holder: {lease:?}"),
            Err(error) if error.to_string().contains("423") => refusals += 1,
            Err(_) => failures += 1,
        }

        let clients: String = server.run(&["CLIENT", "LIST"]);
        let sidecar_clients = clients.lines().filter(|line| line.contains("name=pawl"));
        max_sockets = max_sockets.max(sidecar_clients.count());
    }

    let (renewals, stream) = stream_reader.join_next().await.unwrap().unwrap();
    eprintln!(
        "{kills} kills, {renewals} renewals, {refusals} refusals, {failures} failures, {max_sockets} sockets at most"
    );
    assert!(
        kills > 150 && renewals > 10 && refusals > 10,
        "too few kills, renewals or refusals for a meaningful test"
    );
    assert!(max_sockets <= 4, "{max_sockets} sockets");

    drop(stream);
    let lease = caller.acquire(&path, r#"{"wait": "20s"}"#).await;
    lease.expect("the key is free once the holder's stream is closed");
}
