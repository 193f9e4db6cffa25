//! A holder that dies or stops: the time until a waiter at another sidecar gets the lock, as a share of the ttl.

use std::{path::Path, time::Duration};

use futures::future::try_join_all;
use pawl_e2e::{
    server::{
        etcd::EtcdServer,
        postgres::{PostgresOptions, PostgresServer},
        redis::{RedisOptions, RedisServer},
        zookeeper::ZookeeperServer,
    },
    sidecar::Sidecar,
};
use pawl_kit::clock::Clock;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    Error,
    caller::Caller,
    clients::{GO, Program},
    report::{Measure, Report},
    rounds::median,
};

const CASE: &str = "recovery";
const TTL: Duration = Duration::from_secs(2);
const TIMES: usize = 5;

/// The end of a holder.
#[derive(Clone, Copy)]
enum End {
    /// The sidecar of a holder is killed.
    Killed,
    /// A sidecar that keeps a key without a holder is killed.
    KilledRetainer,
    /// The sidecar of a holder is stopped (SIGSTOP).
    Paused,
}

/// Ends the holders on each engine, several at the same time because they only wait.
///
/// # Errors
/// Those of the servers and connections.
pub async fn measure(report: &mut Report, scratch: &Path) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let postgres = PostgresServer::start(PostgresOptions::default());
    let etcd = EtcdServer::start();
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", postgres.port());
    // A session lasts for two ticks at least.
    let zookeeper = ZookeeperServer::start(TTL / 2);
    let servers = [format!("127.0.0.1:{}", zookeeper.port())];
    let engines = [
        ("Redis", json!({ "redis": { "url": redis.url() } })),
        ("Postgres, Advisory", json!({ "postgres": { "url": url } })),
        (
            "Postgres, Row",
            json!({ "postgres": { "url": url, "mode": "Row" } }),
        ),
        ("etcd", json!({ "etcd": { "endpoints": [etcd.url()] } })),
        ("ZooKeeper", json!({ "zookeeper": { "servers": servers } })),
    ];
    for (engine, backend) in &engines {
        for (name, end) in [
            ("killed holder", End::Killed),
            ("killed retainer", End::KilledRetainer),
            ("paused sidecar", End::Paused),
        ] {
            let times = (0..TIMES).map(|_| next_grant(backend, end));
            report.push(share(
                format!("{engine}, {name}"),
                try_join_all(times).await?,
            ));
        }
    }
    match GO.prepare(scratch) {
        Ok(program) => {
            let times = (0..TIMES).map(|time| killed_peer(&program, &redis, time));
            let what = "Redis, killed holder, redsync".to_owned();
            report.push(share(what, try_join_all(times).await?));
        }
        Err(error) => report.fail(CASE, "redsync", &error),
    }
    Ok(())
}

fn share(what: String, mut times: Vec<f64>) -> Measure {
    let median = 100.0 * median(&mut times) / TTL.as_secs_f64();
    Measure::new(CASE, what, median, "% of the ttl")
}

/// The seconds from the end of one sidecar to the next grant at another.
async fn next_grant(backend: &Value, end: End) -> Result<f64, Error> {
    let spec = json!({
        "purpose": "Efficiency",
        "backend": backend,
        "lease": { "ttl": format!("{}s", TTL.as_secs()) },
    });
    let (first, second) = (Sidecar::start(&spec).await, Sidecar::start(&spec).await);
    let mut holder = Caller::open(&first.api.into()).await?;
    let mut waiter = Caller::open(&second.api.into()).await?;
    let path = Sidecar::lock(&format!("ends/{}", first.id()));
    if matches!(end, End::KilledRetainer) {
        for _ in 0..20 {
            holder.cycle(&path).await?;
        }
    } else {
        holder.acquire(&path, "").await?;
    }
    let clock = Clock::system();
    let ended = async {
        if !matches!(end, End::KilledRetainer) {
            // The waiter is queued by then.
            sleep(TTL / 10).await;
        }
        match end {
            End::Killed | End::KilledRetainer => first.kill(),
            End::Paused => first.signal(Signal::STOP),
        }
        Ok::<_, Error>(clock.now())
    };
    let granted = async {
        if matches!(end, End::KilledRetainer) {
            while !first.has_ended() {
                sleep(Duration::from_millis(1)).await;
            }
        }
        waiter.acquire(&path, r#"{"wait":"30s"}"#).await?;
        Ok(clock.now())
    };
    let (ended, granted) = tokio::try_join!(ended, granted)?;
    Ok(granted.saturating_since(ended).as_secs_f64())
}

async fn killed_peer(program: &Program, redis: &RedisServer, time: usize) -> Result<f64, Error> {
    let ttl = [("PEER_TTL_MS", TTL.as_millis().to_string())];
    let start = || program.start("redsync", redis.port(), &ttl);
    let (first, second) = (start()?, start()?);
    let key = format!("killed/{time}");
    first.hold(&key).await?;
    let process = Pid::from_raw(first.pid()).ok_or("redsync has ended")?;
    kill_process(process, Signal::KILL)?;
    let clock = Clock::system();
    let ended = clock.now();
    second.hold(&key).await?;
    Ok(clock.now().saturating_since(ended).as_secs_f64())
}
