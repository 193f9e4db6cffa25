//! Counts the instructions that Redis and the sidecar execute for a cycle with a fresh key, and
//! that Redis executes for a renewal.

use std::time::Duration;

use hyper::{Method, body::Bytes};
use pawl_e2e::{
    http::HttpConnection,
    server::{
        ChildProcess, ProgramSpec, free_port,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::SidecarProcess,
};
use tempfile::TempDir;
use tokio::{net::TcpStream, time::sleep};

use super::redis_spec;
use crate::{
    Error,
    api_client::ApiClient,
    bench::Bench,
    callgrind::{self, Profiler},
    cycles::CycleRunner,
    results::Measurement,
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    profile_redis(bench).await?;

    let redis = RedisServer::start(RedisOptions::default());
    let [fresh, _] = callgrind::profile_sidecar(&redis, bench.settings.cycles, &bench.dir).await?;
    bench.record(
        "sidecar-cycle",
        Measurement::new(fresh.instructions / 1e3, ""),
    )
}

/// Counts all instructions of the Redis process, including those that read requests and write
/// replies.
async fn profile_redis(bench: &mut Bench) -> Result<(), Error> {
    let dir = TempDir::with_prefix("pawl-bench-")?;
    let port = free_port();
    let redis = start_redis(&dir, port).await?;
    let mut profiler = Profiler::new(dir.path(), redis.id());
    let sidecar = SidecarProcess::start(&redis_spec(port)).await;
    let mut client = ApiClient::connect_to(&sidecar).await?;

    let cycles = bench.settings.cycles;
    client.run(cycles / 5, None).await?;
    let profile = bench.dir.join("redis-cycle.callgrind");
    let cost = profiler
        .count(cycles, &profile, client.run(cycles, None))
        .await?;
    bench.record("redis-cycle", Measurement::new(cost.instructions / 1e3, ""))?;

    // The sidecar renews a lease of 300 ms ten times a second. The acquire and the release are
    // inside the profiled section, so that the pause for a dump cannot make the lease expire.
    let mut hold = async |renewals: u32| {
        let lease = client
            .acquire(&SidecarProcess::lock_path("renewed"), r#"{"ttl":"300ms"}"#)
            .await?;
        sleep(Duration::from_millis(100) * renewals).await;
        client.release(&lease.id).await
    };

    // Warm up, which loads the renewal script.
    hold(2).await?;

    let before = renewal_count(&sidecar).await?;
    let profile = bench.dir.join("redis-renewal.callgrind");
    let total_instructions = profiler
        .count(1, &profile, hold(cycles / 10 + 2))
        .await?
        .instructions;
    let calls = renewal_count(&sidecar).await? - before;
    bench.record(
        "redis-renewal",
        Measurement::new(
            total_instructions / calls / 1e3,
            format!("mean of {calls} calls"),
        ),
    )
}

/// Returns how many renewals the sidecar has sent to its backend so far.
async fn renewal_count(sidecar: &SidecarProcess) -> Result<f64, Error> {
    let mut admin = HttpConnection::open(sidecar.admin).await?;
    let (_, metrics) = admin.send(Method::GET, "/metrics", Bytes::new()).await?;

    let count = str::from_utf8(&metrics)?.lines().find_map(|line| {
        let series = line.strip_prefix("pawl_backend_request_seconds_count{")?;
        let (labels, count) = series.split_once("} ")?;
        labels.contains(r#"operation="renew""#).then_some(count)
    });
    Ok(count.ok_or("the sidecar has sent no renewal")?.parse()?)
}

/// Starts Redis under callgrind, and waits up to a minute for it to accept connections.
async fn start_redis(dir: &TempDir, port: u16) -> Result<ChildProcess, Error> {
    let valgrind = ProgramSpec {
        name: "valgrind",
        install_command: "apt-get install valgrind",
    };

    // `--hz 1` makes the server's periodic work rare enough to be negligible.
    let server = format!("redis-server --bind 127.0.0.1 --port {port} --hz 1 --dir");
    let mut arguments = callgrind::valgrind_arguments(dir.path()).to_vec();
    arguments.extend(server.split(' ').map(str::to_owned));
    arguments.push(dir.path().display().to_string());
    let redis = ChildProcess::start(valgrind, arguments, &[], None, &dir.path().join("log"));

    for _ in 0..600 {
        if TcpStream::connect(("127.0.0.1", port)).await.is_ok() {
            return Ok(redis);
        }
        sleep(Duration::from_millis(100)).await;
    }
    Err(format!("Redis does not start in callgrind: {}", redis.log()).into())
}
