//! Ten thousand locks that one sidecar holds for a while: the requests that their renewals cost the server.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use pawl_e2e::{
    http::Connection,
    server::{
        etcd::EtcdServer,
        redis::{RedisOptions, RedisServer},
        zookeeper::ZookeeperServer,
    },
    sidecar::Sidecar,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    Error,
    cases::engines::durable_postgres,
    cpu::{self, Spent},
    direct::Counter,
    report::{Measure, Report},
};

const HELD: usize = 10_000;
const CONNECTIONS: usize = 16;
/// Two lives of a lease. Each one is renewed at least four times.
const RUN: Duration = Duration::from_secs(20);

/// Holds the locks on each engine for 20 s, with a ttl of 10 s.
///
/// # Errors
/// Those of the servers and connections, and a lock that was lost.
pub async fn measure(report: &mut Report) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let mut counter = Counter::open(&redis.url()).await?;
    let backend = json!({ "redis": { "url": redis.url() } });
    let commands = async || counter.commands().await;
    hold(
        report,
        "Redis",
        "commands/s",
        30.0,
        &backend,
        Some("500ms"),
        commands,
    )
    .await?;
    drop(redis);

    for mode in ["Advisory", "Row"] {
        let postgres = durable_postgres();
        let transactions = async || {
            let sql = "SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = current_database()";
            let count = postgres.sql(sql);
            Ok(count.first().ok_or("Postgres has no counters")?.parse()?)
        };
        let url = format!("postgres://postgres@127.0.0.1:{}/postgres", postgres.port());
        let backend = json!({ "postgres": { "url": url, "mode": mode } });
        let what = format!("Postgres, mode {mode}");
        hold(
            report,
            &what,
            "statements/s",
            10.0,
            &backend,
            Some("500ms"),
            transactions,
        )
        .await?;
    }

    let etcd = EtcdServer::start();
    let backend = json!({ "etcd": { "endpoints": [etcd.url()] } });
    let writes = async || Ok(etcd.counter("etcd_server_proposals_committed_total").await);
    hold(report, "etcd", "writes/s", 2.0, &backend, None, writes).await?;

    let zookeeper = ZookeeperServer::start(Duration::from_secs(2));
    let servers = [format!("127.0.0.1:{}", zookeeper.port())];
    let backend = json!({ "zookeeper": { "servers": servers } });
    let writes = async || Ok(zookeeper.writes());
    hold(report, "ZooKeeper", "writes/s", 2.0, &backend, None, writes).await?;
    Ok(())
}

/// `count` answers how many requests the server has received so far. After that one more lock is held for a while, with the ttl
/// `short`. It would be lost if its renewals waited behind the others.
async fn hold(
    report: &mut Report,
    engine: &str,
    unit: &'static str,
    bound: f64,
    backend: &Value,
    short: Option<&str>,
    mut count: impl AsyncFnMut() -> Result<u64, Error>,
) -> Result<(), Error> {
    let spec = json!({
        "purpose": "Efficiency",
        "backend": backend,
        "lease": { "ttl": "10s" },
        "keys": { "maxHeld": HELD + 1 },
    });
    let sidecar = Sidecar::start(&spec).await;
    let connections = (0..CONNECTIONS).map(|connection| async move {
        let mut api = Connection::open(sidecar.api).await?;
        let mut leases = Vec::new();
        for key in (connection..HELD).step_by(CONNECTIONS) {
            let path = Sidecar::lock(&format!("held/{key}"));
            leases.push(api.acquire(&path, Bytes::new()).await?.id);
        }
        Ok::<_, Error>((api, leases))
    });
    let mut held = try_join_all(connections).await?;
    // The first renewals are as irregular as the grants, and each writes its lock record once.
    sleep(RUN / 2).await;
    let processes = [("sidecar", sidecar.id())];
    let (before, start) = (count().await?, Spent::of(&processes)?);
    let started = cpu::of_descendants()?;
    sleep(RUN).await;
    let mut servers = cpu::of_descendants()?;
    let (after, end) = (count().await?, Spent::of(&processes)?);
    if let (Some(ttl), Some((api, leases))) = (short, held.first_mut()) {
        let body = json!({ "ttl": ttl }).to_string();
        leases.push(api.acquire(&Sidecar::lock("short"), body).await?.id);
        sleep(RUN / 4).await;
    }
    for (mut api, leases) in held {
        for lease in leases {
            api.release(&lease).await?;
        }
    }
    #[expect(clippy::cast_precision_loss, reason = "some thousand requests")]
    let a_second = (after - before) as f64 / RUN.as_secs_f64();
    let what = format!("{HELD} locks, {engine}");
    report.push(Measure::new("held", &what, a_second, unit).at_most(bound));
    servers.remove(&sidecar.id());
    let spent = servers.iter().map(|(process, spent)| {
        let before = started.get(process).copied().unwrap_or_default();
        spent.saturating_sub(before)
    });
    for (whose, spent) in [("sidecar", (end - start).total()), ("server", spent.sum())] {
        let share = 100.0 * spent.as_secs_f64() / RUN.as_secs_f64();
        let what = format!("{what}, CPU time of the {whose}");
        report.push(Measure::new("held", what, share, "% of a core").at_most(3.0));
    }
    Ok(())
}
