//! Measures the throughput of 64 connections that lock 10,000 keys on one Redis, through one
//! sidecar and through four, against redsync.

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::Sidecar,
};

use super::redis_spec;
use crate::{
    Error,
    bench::Bench,
    load::{Fleet, Keys},
    peers::Peer,
};

const UNIT: &str = "cycles/s";

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let keys = Keys::draw(&bench.folder)?;
    let round = bench.effort.round;
    let mut redsync = Peer::go(bench, "redsync", &format!("127.0.0.1:{}", redis.port()))?;
    let mut theirs = async || redsync.load(&keys, round).await;

    let mut sidecars = Vec::new();
    for (row, count) in [("one-sidecar", 1), ("four-sidecars", 4)] {
        while sidecars.len() < count {
            let identity = format!("sidecar-{}", sidecars.len());
            sidecars.push(Sidecar::start_as(&identity, &redis_spec(redis.port())).await);
        }

        let mut lean = Fleet::open(&sidecars).await?;
        let ours = async || lean.load(&keys, round).await;
        bench
            .compare(row, UNIT, ours, ("redsync", &mut theirs))
            .await?;
    }

    // Use the same four sidecars again, this time from Go's HTTP client.
    let urls: Vec<_> = sidecars.iter().map(Sidecar::url).collect();
    let mut http = Peer::go(bench, "net/http", &urls.join(","))?;
    let ours = async || http.load(&keys, round).await;
    bench
        .compare("four-sidecars-go", UNIT, ours, ("redsync", theirs))
        .await
}
