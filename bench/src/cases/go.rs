//! Measures how long an application waits for the Go client, against redsync in the same process.
//!
//! Cycles that run back to back keep every process awake, and make an acquire wait for the previous
//! release. An application does other things between its locks, so these cycles have a think time.

use std::{net::SocketAddr, time::Duration};

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};
use tokio::sync::Mutex;

use super::{redis_spec, script_calls};
use crate::{Error, bench::Bench, delay, peers::PeerProcess};

/// The added round trip to Redis, which is typical within one availability zone.
const ROUND_TRIP: Duration = Duration::from_micros(400);

/// The pause before each cycle. The sidecar has completed the previous release by then.
const THINK_TIME: Duration = Duration::from_millis(2);

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let address = SocketAddr::from(([127, 0, 0, 1], redis.port()));
    let (relay, _process) = delay::start(address, ROUND_TRIP).await?;
    let sidecar = SidecarProcess::start(&redis_spec(relay.port())).await;

    let rounds = PacedRounds {
        peer: Mutex::new(PeerProcess::go_paced(bench, &sidecar.url(), relay)?),
        redis: &redis,
        cycles: bench.settings.cycles / 5,
    };
    let reference = ("redsync", async || rounds.run("redsync").await);
    bench
        .compare(
            "go-paced",
            "µs",
            async || rounds.run("pawl").await,
            reference,
        )
        .await
}

/// Runs the rounds of both clients.
struct PacedRounds<'a> {
    peer: Mutex<PeerProcess>,
    redis: &'a RedisServer,
    cycles: u32,
}

impl PacedRounds<'_> {
    /// Runs one round, and returns the median time of a cycle in µs. Fails unless the cycles have
    /// reached Redis through the relay, because a retained key or a test double would look fast.
    async fn run(&self, client: &str) -> Result<f64, Error> {
        let cycles = self.cycles;
        let command = format!("paced {client} {cycles} {}", THINK_TIME.as_micros());

        let scripts_before = script_calls(self.redis);
        let reply = self.peer.lock().await.send(&command).await?;
        let scripts = script_calls(self.redis) - scripts_before;
        let median: u32 = reply.trim().parse()?;

        // Pawl acquires with a script, and redsync releases with one.
        if scripts < u64::from(cycles) {
            return Err(format!(
                "{cycles} cycles of {client} ran only {scripts} scripts, so some bypassed Redis"
            )
            .into());
        }
        if u128::from(median) < ROUND_TRIP.as_micros() {
            return Err(format!(
                "a cycle of {client} took {median} µs, so it did not wait for Redis, which is \
                 {ROUND_TRIP:?} away"
            )
            .into());
        }
        Ok(f64::from(median))
    }
}
