//! Measures the client libraries, each against the usual library of its language on the same Redis,
//! and against plain calls through an HTTP library.

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};

use super::{one_hop_to, redis_spec};
use crate::{
    Error,
    bench::Bench,
    compare::{Comparison, Workload},
    peers::PeerProcess,
};

type StartPeer = fn(&Bench) -> Result<PeerProcess, Error>;

/// The prefix of each language's rows, its program, and the kind of its reference client.
const LANGUAGES: [(&str, StartPeer, &str); 5] = [
    ("python", PeerProcess::python, "redis-py"),
    ("node", PeerProcess::node, "redlock"),
    ("java", PeerProcess::java, "redisson"),
    ("go", PeerProcess::go, "redsync"),
    ("rust", |_| PeerProcess::rust(), "rslock"),
];

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let (relay_port, _relay) = one_hop_to(redis.port()).await?;

    for (language, start_peer, theirs) in LANGUAGES {
        let mut peer = start_peer(bench)?;

        for (place, port) in [("local", redis.port()), ("hop", relay_port)] {
            let sidecar = SidecarProcess::start_with_identity(place, &redis_spec(port)).await;
            let server = format!("127.0.0.1:{port}");
            peer.open("pawl", "pawl", sidecar.api).await?;
            peer.open("bare", "bare", sidecar.api).await?;
            peer.open(theirs, theirs, server).await?;

            // A runtime that compiles at run time needs thousands of cycles to reach its speed.
            if place == "local" {
                let count = 5 * bench.settings.cycles;
                for client in ["pawl", "bare", theirs] {
                    let [_, _, _] = peer.send(&format!("cycles {client} {count} 0 0")).await?;
                }
            }

            let comparison = Comparison {
                row: &format!("{language}-{place}-fresh"),
                workload: Workload::FreshKey,
                ours: "pawl",
                sidecars: &[&sidecar],
                theirs,
            };
            comparison.run(bench, &mut peer).await?;

            // A near server hides the least of a client's own time.
            if place == "local" {
                let against_bare = Comparison {
                    row: &format!("{language}-bare"),
                    // Both sides use the sidecar, so its count of calls says nothing about one.
                    sidecars: &[],
                    theirs: "bare",
                    ..comparison
                };
                against_bare.run(bench, &mut peer).await?;
            }
        }
    }
    Ok(())
}
