//! Measures the throughput of 64 connections that lock 10,000 keys on one Redis, through one
//! sidecar and through four, against redsync.

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};

use super::redis_spec;
use crate::{
    Error,
    bench::Bench,
    load::{ClientFleet, KeySequence},
    peers::PeerProcess,
};

const UNIT: &str = "cycles/s";

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let keys = KeySequence::generate(&bench.dir)?;
    let round = bench.settings.round_duration;
    let mut redsync = PeerProcess::go(bench, "redsync", &format!("127.0.0.1:{}", redis.port()))?;
    let mut theirs = async || redsync.run_load(&keys, round).await;

    let mut sidecars = Vec::new();
    for (row, count) in [("one-sidecar", 1), ("four-sidecars", 4)] {
        while sidecars.len() < count {
            let identity = format!("sidecar-{}", sidecars.len());
            sidecars.push(
                SidecarProcess::start_with_identity(&identity, &redis_spec(redis.port())).await,
            );
        }

        let mut clients = ClientFleet::open(&sidecars).await?;
        let ours = async || clients.run_load(&keys, round).await;
        bench
            .compare(row, UNIT, ours, ("redsync", &mut theirs))
            .await?;
    }

    // Use the same four sidecars again, this time from Go's HTTP client.
    let urls: Vec<_> = sidecars.iter().map(SidecarProcess::url).collect();
    let mut http = PeerProcess::go(bench, "net/http", &urls.join(","))?;
    let ours = async || http.run_load(&keys, round).await;
    bench
        .compare("four-sidecars-go", UNIT, ours, ("redsync", theirs))
        .await
}
