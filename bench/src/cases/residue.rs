//! Measures what released keys leave at the server, and waits until it is gone.

use std::time::Duration;

use pawl_e2e::{
    server::{
        postgres::{PostgresOptions, PostgresServer},
        redis::{RedisOptions, RedisServer},
    },
    sidecar::SidecarProcess,
};
use pawl_kit::clock::Clock;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{postgres, redis_info, redis_spec};
use crate::{
    Error,
    api_client::ApiClient,
    bench::{Bench, RunSettings, to_f64},
    results::Measurement,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How many entries may stay because they belong to no key, such as heartbeats and token floors.
const SHARED_ENTRIES: u64 = 5;

const PAWL_TABLES: &str = "pg_class WHERE relkind = 'r' AND relnamespace = 'pawl'::regnamespace";

/// What a server stores.
struct StoredData {
    /// Its keys or rows.
    entries: u64,
    bytes: u64,
}

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let in_redis = || {
        Ok(StoredData {
            entries: redis.run(&["DBSIZE"]),
            bytes: redis_info(&redis, "used_memory")?,
        })
    };

    let server = PostgresServer::start(PostgresOptions::default());
    let in_postgres = || {
        let mut entries = 0;
        for table in server.sql(&format!("SELECT oid::regclass FROM {PAWL_TABLES}")) {
            entries += server.select_number(&format!("SELECT count(*) FROM {table}"));
        }
        let size = format!("SELECT sum(pg_total_relation_size(oid)) FROM {PAWL_TABLES}");
        let bytes = server.select_number(&size);
        Ok(StoredData { entries, bytes })
    };

    let postgres_spec = postgres::spec(server.port(), "Advisory");
    let (on_redis, on_postgres) = tokio::try_join!(
        measure_server(bench.settings, redis_spec(redis.port()), in_redis),
        measure_server(bench.settings, postgres_spec, in_postgres),
    )?;
    bench.record("redis-residue", on_redis)?;
    bench.record("postgres-residue", on_postgres)
}

/// Returns the minutes from the last release until the keys are gone.
async fn measure_server(
    settings: RunSettings,
    mut spec: Value,
    stored: impl Fn() -> Result<StoredData, Error>,
) -> Result<Measurement, Error> {
    spec["lease"] = json!({ "idle": "1h" });
    let sidecar = SidecarProcess::start(&spec).await;
    let mut client = ApiClient::connect_to(&sidecar).await?;

    // One lock stays held, as in an application that keeps running.
    client
        .acquire(&SidecarProcess::lock_path("held"), "")
        .await?;
    let before = stored()?;
    client.run(settings.held_locks, None).await?;
    let clock = Clock::system();
    let released_at = clock.now();
    let added_bytes = stored()?.bytes.saturating_sub(before.bytes);
    let bytes_per_key = to_f64(added_bytes) / f64::from(settings.held_locks);

    loop {
        let remaining = stored()?.entries.saturating_sub(before.entries);
        let elapsed = clock.now().saturating_since(released_at);
        let details = if remaining <= SHARED_ENTRIES {
            format!("{bytes_per_key:.0} bytes until then")
        } else if elapsed >= settings.residue_timeout {
            format!("**not gone**: {remaining} entries of {bytes_per_key:.0} bytes remain")
        } else {
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        return Ok(Measurement::new(elapsed.as_secs_f64() / 60.0, details));
    }
}
