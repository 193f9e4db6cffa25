//! Measures Pawl on Redis, against redsync on the same server.

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};

use super::{one_hop_to, redis_spec};
use crate::{
    Error,
    bench::Bench,
    compare::{
        Comparison,
        Workload::{FreshKey, Handover, SameKey, Throughput},
    },
    peers::PeerProcess,
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let (relay_port, _relay) = one_hop_to(redis.port()).await?;

    for (place, port, rows) in [
        (
            "hop",
            relay_port,
            [
                ("fresh", FreshKey, "lean"),
                ("same", SameKey, "lean"),
                ("handover", Handover, "lean"),
            ]
            .as_slice(),
        ),
        (
            "local",
            redis.port(),
            &[
                ("fresh", FreshKey, "lean"),
                ("throughput", Throughput, "lean"),
                ("throughput-go", Throughput, "go"),
            ],
        ),
    ] {
        let first = SidecarProcess::start_with_identity("first", &redis_spec(port)).await;
        let second = SidecarProcess::start_with_identity("second", &redis_spec(port)).await;

        let mut peer = PeerProcess::go(bench)?;
        peer.open("lean", "lean", first.api).await?;
        peer.open("lean-2", "lean", second.api).await?;
        peer.open("go", "pawl", first.api).await?;
        for name in ["redsync", "redsync-2"] {
            peer.open(name, "redsync", format!("127.0.0.1:{port}"))
                .await?;
        }

        for &(row, workload, ours) in rows {
            let comparison = Comparison {
                row: &format!("redis-{place}-{row}"),
                workload,
                ours,
                sidecars: &[&first, &second],
                theirs: "redsync",
            };
            comparison.run(bench, &mut peer).await?;
        }
    }
    Ok(())
}
