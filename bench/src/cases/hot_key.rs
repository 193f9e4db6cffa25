//! Measures one key that ten pods compete for, against the usual lock of each server.

use pawl_e2e::{
    server::{
        etcd::EtcdServer,
        pgbouncer::PgBouncer,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::SidecarProcess,
};
use serde_json::Value;

use super::{one_hop_to, postgres, redis_spec, stores};
use crate::{
    Error,
    bench::Bench,
    compare::{Comparison, HOT_KEY_HOLDS_MS, HOT_KEY_PODS, Workload},
    peers::PeerProcess,
};

/// A server, and how Pawl and its rival reach it.
struct Contest {
    /// The start of the ids of its rows.
    server: &'static str,
    port: u16,
    spec: fn(u16) -> Value,
    rival: &'static str,
    rival_address: fn(u16) -> String,
}

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let server = postgres::start_postgres();
    let pooler = PgBouncer::start(&server, "transaction", postgres::POOL_SIZE);
    let etcd = EtcdServer::start();

    // Unlike redsync, Redisson notifies its waiters, which makes it the stronger rival.
    let on_redis = Contest {
        server: "redis",
        port: redis.port(),
        spec: redis_spec,
        rival: "redisson",
        rival_address: loopback_address,
    };
    on_redis.run(PeerProcess::java(bench)?, bench).await?;

    for contest in [
        Contest {
            server: "postgres",
            port: server.port(),
            spec: |port| postgres::spec(port, "Advisory"),
            rival: "pgx-wait",
            rival_address: postgres::url,
        },
        Contest {
            server: "pgbouncer",
            port: pooler.port(),
            spec: |port| postgres::spec(port, "Row"),
            rival: "pgx-transaction",
            rival_address: postgres::url,
        },
        Contest {
            server: "etcd",
            port: etcd.port(),
            spec: stores::etcd_spec,
            rival: "concurrency",
            rival_address: loopback_address,
        },
    ] {
        contest.run(PeerProcess::go(bench)?, bench).await?;
    }
    Ok(())
}

impl Contest {
    /// Gives each pod a sidecar and a client of the rival, one hop away from the server.
    async fn run(self, mut peer: PeerProcess, bench: &mut Bench) -> Result<(), Error> {
        let (port, _relay) = one_hop_to(self.port).await?;
        let spec = (self.spec)(port);
        let address = (self.rival_address)(port);
        let rival = self.rival;

        let mut sidecars = Vec::new();
        for pod in 0..HOT_KEY_PODS {
            let name = format!("pawl-{pod}");
            let sidecar = SidecarProcess::start_with_identity(&name, &spec).await;
            peer.open(&name, "pawl", sidecar.api).await?;
            peer.open(&format!("{rival}-{pod}"), rival, &address)
                .await?;
            sidecars.push(sidecar);
        }

        for hold_ms in HOT_KEY_HOLDS_MS {
            let comparison = Comparison {
                row: &format!("{}-hot-{hold_ms}ms", self.server),
                workload: Workload::HotKey { hold_ms },
                ours: "pawl",
                sidecars: &sidecars.iter().collect::<Vec<_>>(),
                theirs: rival,
            };
            comparison.run(bench, &mut peer).await?;
        }
        Ok(())
    }
}

fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}
