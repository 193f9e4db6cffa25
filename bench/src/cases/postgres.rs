//! Measures one connection to Postgres in both modes, against hand-written advisory locks on the
//! same server.

use pawl_e2e::{
    server::postgres::{PostgresOptions, PostgresServer},
    sidecar::SidecarProcess,
};
use serde_json::{Value, json};

use super::{handover, policy_spec};
use crate::{
    Error,
    advisory_client::AdvisoryLockClient,
    api_client::ApiClient,
    bench::Bench,
    cycles::{compare_cold_and_repeated, compare_cycle_time},
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let (server, spec) = start_postgres("Advisory");
    let sidecar = SidecarProcess::start(&spec).await;
    let mut advisory = AdvisoryLockClient::open(&url(&server)).await?;
    compare_cold_and_repeated(
        bench,
        "advisory",
        &mut ApiClient::connect_to(&sidecar).await?,
        "by hand",
        &mut advisory,
    )
    .await?;
    drop(sidecar);

    let reference = (
        "`pg_advisory_lock`",
        [advisory, AdvisoryLockClient::open(&url(&server)).await?],
    );
    handover::measure(bench, "advisory-handover", &spec, reference).await?;
    drop(server);

    let (server, spec) = start_postgres("Row");
    let sidecar = SidecarProcess::start(&spec).await;
    let mut advisory = AdvisoryLockClient::open(&url(&server)).await?;
    let mut client = ApiClient::connect_to(&sidecar).await?;
    compare_cycle_time(
        bench,
        "row-cold",
        None,
        &mut client,
        "by hand",
        &mut advisory,
    )
    .await
}

/// Starts a server that, unlike those in tests, syncs its commits to disk. Returns it with a policy
/// spec for it.
pub(super) fn start_postgres(mode: &str) -> (PostgresServer, Value) {
    let server = PostgresServer::start(PostgresOptions {
        settings: vec![("fsync", "on".to_owned())],
        ..PostgresOptions::default()
    });
    let spec = policy_spec(json!({ "postgres": { "url": url(&server), "mode": mode } }));
    (server, spec)
}

fn url(server: &PostgresServer) -> String {
    format!("postgres://postgres@127.0.0.1:{}/postgres", server.port())
}
