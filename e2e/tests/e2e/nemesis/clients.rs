//! R16: a server closes all connections every 200 ms for a minute.

use std::time::Duration;

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::Sidecar,
};
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

const LASTS: Duration = Duration::from_secs(60);
const EVERY: Duration = Duration::from_millis(200);
const TTL: Duration = Duration::from_secs(5);

/// The lease survives, no other sidecar gets its key, and the number of sockets stays small.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_clients_lose_no_lease() {
    let server = RedisServer::start(RedisOptions::default());
    let spec = json!({
        "backend": {"redis": {"url": server.url()}},
        "lease": {"ttl": format!("{}s", TTL.as_secs())},
    });
    let (holder, other) = tokio::join!(
        Sidecar::start_as("holder", &spec),
        Sidecar::start_as("other", &spec)
    );
    let path = Sidecar::lock("held");
    let connection = holder.connect().await.unwrap();
    let mut stream = connection.stream(&path, "{}").await.unwrap();
    let (event, _) = stream.next().await.unwrap().unwrap();
    assert_eq!(event, "granted");
    let mut holding = JoinSet::new();
    holding.spawn(async move {
        let (start, mut renewals) = (Instant::now(), 0_u32);
        while start.elapsed() < LASTS {
            let (event, data) = timeout(TTL, stream.next()).await.unwrap().unwrap().unwrap();
            assert_ne!(event, "lost", "{data} after {:?}", start.elapsed());
            renewals += u32::from(event == "renewed");
        }
        // The lease is bound to the stream.
        (renewals, stream)
    });

    let mut caller = other.connect().await.unwrap();
    let (mut most, mut kills, mut refusals, mut failures) = (0, 0_u32, 0_u32, 0_u32);
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let start = Instant::now();
    while start.elapsed() < LASTS {
        ticks.tick().await;
        server.kill_clients();
        kills += 1;
        match caller.acquire(&path, "").await {
            Ok(lease) => panic!("a second believer: {lease:?}"),
            Err(error) if error.to_string().contains("423") => refusals += 1,
            Err(_) => failures += 1,
        }
        let clients: String = server.run(&["CLIENT", "LIST"]);
        let ours = clients.lines().filter(|line| line.contains("name=pawl"));
        most = most.max(ours.count());
    }
    let (renewals, stream) = holding.join_next().await.unwrap().unwrap();
    eprintln!(
        "{kills} kills, {renewals} renewals, {refusals} refusals, {failures} failures, {most} sockets at most"
    );
    assert!(
        kills > 150 && renewals > 10 && refusals > 10,
        "it was not tried"
    );
    assert!(most <= 4, "{most} sockets");
    drop(stream);
    let lease = caller.acquire(&path, r#"{"wait": "20s"}"#).await;
    lease.expect("it is free once its stream is closed");
}
