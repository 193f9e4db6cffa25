//! Measures one connection to Postgres in both modes, against hand-written advisory locks on the
//! same server.

use pawl_e2e::{
    server::postgres::{PostgresOptions, PostgresServer},
    sidecar::Sidecar,
};
use serde_json::{Value, json};

use super::{handover, spec};
use crate::{
    Error,
    bench::Bench,
    by_hand::ByHand,
    caller::Caller,
    cycles::{against, compare},
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let (server, spec) = start("Advisory");
    let sidecar = Sidecar::start(&spec).await;
    let mut by_hand = ByHand::open(&url(&server)).await?;
    against(
        bench,
        "advisory",
        &mut Caller::of(&sidecar).await?,
        "by hand",
        &mut by_hand,
    )
    .await?;
    drop(sidecar);

    let reference = (
        "`pg_advisory_lock`",
        [by_hand, ByHand::open(&url(&server)).await?],
    );
    handover::measure(bench, "advisory-handover", &spec, reference).await?;
    drop(server);

    let (server, spec) = start("Row");
    let sidecar = Sidecar::start(&spec).await;
    let mut by_hand = ByHand::open(&url(&server)).await?;
    let mut caller = Caller::of(&sidecar).await?;
    compare(
        bench,
        "row-cold",
        None,
        &mut caller,
        "by hand",
        &mut by_hand,
    )
    .await
}

/// Starts a server that, unlike those in tests, syncs its commits to disk. Returns it with a policy
/// spec for it.
pub(super) fn start(mode: &str) -> (PostgresServer, Value) {
    let server = PostgresServer::start(PostgresOptions {
        settings: vec![("fsync", "on".to_owned())],
        ..PostgresOptions::default()
    });
    let spec = spec(json!({ "postgres": { "url": url(&server), "mode": mode } }));
    (server, spec)
}

fn url(server: &PostgresServer) -> String {
    format!("postgres://postgres@127.0.0.1:{}/postgres", server.port())
}
