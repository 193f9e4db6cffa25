//! Measures how a sidecar's memory, CPU time and stalls grow with its leases, both at rest and
//! after its connections to the backend have been cut.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
    time::Duration,
};

use pawl_e2e::{
    server::{
        etcd::EtcdServer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::TcpProxy,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::SidecarProcess,
};
use pawl_kit::clock::Clock;
use serde_json::{Value, json};
use tokio::{task::spawn_blocking, time::sleep};

use super::{held::acquire_all, postgres, redis_spec, stores};
use crate::{
    Error,
    bench::{Bench, to_f64},
    metrics::lost_leases,
    results::{GrowthPoint, SidecarUsage, describe_machine},
};

const MIB: f64 = 1024.0 * 1024.0;

/// The pause between the requests that detect stalls.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    measure_server(bench, "Redis", redis.port(), redis_spec).await?;
    drop(redis);

    let server = PostgresServer::start(PostgresOptions::default());
    let spec = |port| postgres::spec(port, "Advisory");
    measure_server(bench, "Postgres", server.port(), spec).await?;
    drop(server);

    let etcd = EtcdServer::start();
    measure_server(bench, "etcd", etcd.port(), stores::etcd_spec).await
}

async fn measure_server(
    bench: &mut Bench,
    server: &str,
    port: u16,
    spec: fn(u16) -> Value,
) -> Result<(), Error> {
    let ttl = bench.settings.ttl;
    let proxy = TcpProxy::start(port).await;
    let mut spec = spec(proxy.port());
    spec["lease"] = json!({ "ttl": format!("{}s", ttl.as_secs()), "idle": "1h" });

    let limits = ["PAWL_MAX_KEYS", "PAWL_MAX_LEASES"].map(|name| (name, "200000".into()));
    let sidecar = SidecarProcess::start_with_env(&limits, "sidecar", &spec).await;

    let mut points = Vec::new();
    let mut held = 0;
    for &leases in bench.settings.growth_steps {
        acquire_all(&sidecar, held..leases).await?;
        held = leases;

        // The first renewal of a lease may cost more than the later ones.
        sleep(ttl / 2).await;
        let at_rest = observe(&sidecar, ttl).await?;

        // A lease that is not renewed after the cut is lost within its ttl.
        proxy.close_connections();
        let after_cut = observe(&sidecar, ttl).await?;

        let point = GrowthPoint {
            leases,
            at_rest,
            after_cut,
            lost: lost_leases(&sidecar).await?,
            machine: describe_machine(),
        };
        eprintln!("  {server}: {point:.1?}");
        if point.lost > 0.0 {
            return Err(format!("{server} lost {} of {leases} leases", point.lost).into());
        }
        points.push(point);
    }

    bench.results.growth.insert(server.to_owned(), points);
    bench.results.write(&bench.dir)
}

/// Returns what the sidecar uses from now until `period` has passed.
async fn observe(sidecar: &SidecarProcess, period: Duration) -> Result<SidecarUsage, Error> {
    let pid = sidecar.pid().to_string();
    let cpu_nanos = || postgres::cpu_nanos(&pid).ok_or("the sidecar has exited");

    // This resets the peak of the resident memory (proc_pid_clear_refs(5)).
    fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
    let cpu_before = cpu_nanos()?;

    // The probe has its own thread, because this one runs the proxy.
    let api = sidecar.api;
    let longest_stall = spawn_blocking(move || longest_response_time(api, period)).await??;

    Ok(SidecarUsage {
        memory_mib: to_f64(sidecar.peak_resident_bytes()) / MIB,
        cpu_millicores: (cpu_nanos()? - cpu_before) / 1e6 / period.as_secs_f64(),
        longest_stall_ms: longest_stall.as_secs_f64() * 1e3,
    })
}

/// Sends requests that need nothing but the sidecar's event loop, and returns the longest time that
/// one of them took.
fn longest_response_time(api: SocketAddr, period: Duration) -> Result<Duration, Error> {
    let clock = Clock::system();
    let end = clock.now().saturating_add(period);
    let mut connection = TcpStream::connect(api)?;
    let mut longest = Duration::ZERO;

    while clock.now() < end {
        let start = clock.now();
        connection.write_all(b"GET /v1/probe HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
        // The response is a short 404, which the sidecar writes in one piece.
        if connection.read(&mut [0; 4096])? == 0 {
            return Err("the sidecar closed the probe's connection".into());
        }

        longest = longest.max(clock.now().saturating_since(start));
        thread::sleep(PROBE_INTERVAL);
    }
    Ok(longest)
}
