//! Measures bursts over an imperfect network, against redsync and pgx on the same network.

use std::time::Duration;

use pawl_e2e::{
    server::{
        proxy::{Impairment, TcpProxy},
        redis::{RedisOptions, RedisServer},
    },
    sidecar::SidecarProcess,
};

use super::{postgres, redis_spec};
use crate::{
    Error,
    bench::Bench,
    compare::{Comparison, Workload},
    peers::PeerProcess,
};

const ROUND_TRIP: Duration = Duration::from_millis(10);

/// The shortest time after which Linux sends a lost packet again.
const DELAY: Duration = Duration::from_millis(200);

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let postgres = postgres::start_postgres();

    for (name, impairment) in [
        ("stalls", Impairment::Stalls(DELAY)),
        ("late", Impairment::LatePackets(DELAY)),
    ] {
        let to_redis = TcpProxy::start_impaired(redis.port(), ROUND_TRIP, Some(impairment)).await;
        let to_postgres =
            TcpProxy::start_impaired(postgres.port(), ROUND_TRIP, Some(impairment)).await;

        for (server, spec, rival, address) in [
            (
                "redis",
                redis_spec(to_redis.port()),
                "redsync",
                format!("127.0.0.1:{}", to_redis.port()),
            ),
            (
                "postgres",
                postgres::spec(to_postgres.port(), "Advisory"),
                "pgx-pool",
                postgres::url(to_postgres.port()),
            ),
        ] {
            let sidecar = SidecarProcess::start(&spec).await;
            let mut peer = PeerProcess::go(bench)?;
            peer.open("pawl", "pawl", sidecar.api).await?;
            peer.open(rival, rival, address).await?;

            let comparison = Comparison {
                row: &format!("{server}-bursts-{name}"),
                workload: Workload::Bursts,
                ours: "pawl",
                sidecars: &[&sidecar],
                theirs: rival,
            };
            comparison.run(bench, &mut peer).await?;
        }
    }
    Ok(())
}
