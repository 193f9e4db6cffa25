//! Counts what a fleet costs its server while no lock changes hands.

use pawl_e2e::{
    server::{
        etcd::EtcdServer,
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::TcpProxy,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::{
        SidecarProcess,
        requests::{metric, send_request},
    },
};
use pawl_kit::clock::Clock;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{postgres, redis_info, redis_spec, stores};
use crate::{
    Error,
    bench::{Bench, RunSettings, to_f64},
    metrics::BackendCalls,
    results::{FleetLoad, FleetRole, describe_machine},
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let settings = bench.settings;
    let (holders, standbys) = tokio::try_join!(
        measure_role(settings, FleetRole::Holders),
        measure_role(settings, FleetRole::Standbys),
    )?;

    bench.results.fleet = [holders, standbys].concat();
    bench.results.write(&bench.dir)
}

async fn measure_role(settings: RunSettings, role: FleetRole) -> Result<Vec<FleetLoad>, Error> {
    // Starting a server blocks the thread, which also runs the proxy of the other role. So all of
    // them start before the first measurement.
    let redis = RedisServer::start(RedisOptions::default());
    let [direct, pooled] = [(); 2].map(|()| PostgresServer::start(PostgresOptions::default()));
    let pooler = PgBouncer::start(&pooled, "transaction", postgres::POOL_SIZE);
    let etcd = EtcdServer::start();
    let zookeeper = stores::start_zookeeper();

    let mut run = FleetRun {
        settings,
        role,
        loads: Vec::new(),
    };

    let writes = async || redis_info(&redis, "rdb_changes_since_last_save");
    run.measure("Redis", redis.port(), redis_spec, writes)
        .await?;

    let writes = async || Ok(direct.count_writes());
    let spec = |port| postgres::spec(port, "Advisory");
    run.measure("Postgres", direct.port(), spec, writes).await?;

    let writes = async || Ok(pooled.count_writes());
    let spec = |port| postgres::spec(port, "Row");
    run.measure("PgBouncer", pooler.port(), spec, writes)
        .await?;

    let writes = async || Ok(etcd.counter("etcd_server_proposals_committed_total").await);
    run.measure("etcd", etcd.port(), stores::etcd_spec, writes)
        .await?;

    let writes = async || Ok(zookeeper.last_zxid());
    let spec = stores::zookeeper_spec;
    run.measure("ZooKeeper", zookeeper.port(), spec, writes)
        .await?;

    Ok(run.loads)
}

struct FleetRun {
    settings: RunSettings,
    role: FleetRole,
    loads: Vec<FleetLoad>,
}

impl FleetRun {
    /// Grows a fleet in steps, and counts its load at each. `writes` returns how many writes the
    /// server has made so far.
    async fn measure(
        &mut self,
        server: &str,
        port: u16,
        spec: fn(u16) -> Value,
        writes: impl AsyncFn() -> Result<u64, Error>,
    ) -> Result<(), Error> {
        let clock = Clock::system();
        let ttl = self.settings.ttl;
        let proxy = TcpProxy::start(port).await;
        let mut spec = spec(proxy.port());
        spec["lease"] = json!({ "ttl": format!("{}s", ttl.as_secs()) });
        spec["acquire"] = json!({ "wait": "1h", "maxWait": "1h" });

        let mut sidecars = Vec::new();
        let mut open_requests = Vec::new();
        for &pods in self.settings.fleet_sizes {
            while sidecars.len() < usize::from(pods) {
                let name = format!("pod-{}", sidecars.len());
                let path = SidecarProcess::lock_path(match self.role {
                    FleetRole::Holders => &name,
                    FleetRole::Standbys => "leader",
                });
                let sidecar = SidecarProcess::start_with_identity(&name, &spec).await;
                open_requests.push(send_request(sidecar.api, "POST", &path, "{}"));
                sidecars.push(sidecar);
            }

            // The first renewals and polls may cost more than the later ones.
            sleep(ttl).await;
            let sidecars: Vec<_> = sidecars.iter().collect();
            let calls_before = BackendCalls::of(&sidecars).await?.total;
            let writes_before = writes().await?;
            let bytes_before = proxy.forwarded_bytes();
            let start = clock.now();

            sleep(ttl).await;
            let calls = BackendCalls::of(&sidecars).await?.total - calls_before;
            let writes = writes().await? - writes_before;
            let bytes = proxy.forwarded_bytes() - bytes_before;
            let seconds = clock.now().saturating_since(start).as_secs_f64();

            let load = FleetLoad {
                server: server.to_owned(),
                role: self.role,
                pods,
                connections: proxy.open_count(),
                calls: calls / seconds,
                writes: to_f64(writes) / seconds,
                kilobytes: to_f64(bytes as u64) / 1e3 / seconds,
                machine: describe_machine(),
            };
            eprintln!("  {load:.1?}");
            check_roles(&sidecars, &load).await?;
            self.loads.push(load);
        }
        Ok(())
    }
}

/// Fails unless every pod still holds its key or waits for it, because one that has given up would
/// make the result look better than it is.
async fn check_roles(sidecars: &[&SidecarProcess], load: &FleetLoad) -> Result<(), Error> {
    let mut found = [0, 0];
    for sidecar in sidecars {
        found[0] += metric(sidecar, "pawl_locks_held").await;
        found[1] += metric(sidecar, "pawl_lock_waiters").await;
    }

    let pods = u64::from(load.pods);
    let expected = match load.role {
        FleetRole::Holders => [pods, 0],
        FleetRole::Standbys => [1, pods - 1],
    };
    if found != expected {
        return Err(format!("expected {expected:?} holders and waiters, found {found:?}").into());
    }
    Ok(())
}
