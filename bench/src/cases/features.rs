//! Times every feature through every interface, each against a plain cycle over HTTP at the same
//! sidecar. The keys and sizes are those of no test, so that tuning for a test gains nothing.

mod caller;
mod filter;
mod scene;

use pawl_e2e::server::redis::{RedisOptions, RedisServer};
use pawl_kit::clock::Clock;
use serde_json::Value;
use tokio::time::sleep;

use self::{caller::Caller, scene::Scene};
pub use filter::{Feature, FeatureFilter, HeldKeys, Interface, Server};

use super::{postgres, redis_spec};
use crate::{
    Error,
    bench::{Bench, RunSettings, median},
    compare::THINK_TIME,
    results::{FeatureCost, describe_machine},
    table::format_number,
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let mut reference = Caller::start(bench, Interface::Http)?;
    let mut callers = Vec::new();
    for interface in bench.filter.interfaces() {
        callers.push((interface, Caller::start(bench, interface)?));
    }

    for server in bench.filter.servers() {
        match server {
            Server::Redis => {
                let redis = RedisServer::start(RedisOptions::default());
                let spec = redis_spec(redis.port());
                measure_server(bench, server, &spec, &mut reference, &mut callers).await?;
            }
            Server::Postgres => {
                let database = postgres::start_postgres();
                let spec = postgres::spec(database.port(), "Advisory");
                measure_server(bench, server, &spec, &mut reference, &mut callers).await?;
            }
        }
    }
    Ok(())
}

async fn measure_server(
    bench: &mut Bench,
    server: Server,
    spec: &Value,
    reference: &mut Caller,
    callers: &mut [(Interface, Caller)],
) -> Result<(), Error> {
    let settings = bench.settings;
    let mut scene = Scene::start(spec).await?;
    reference.connect(&scene).await?;

    for held in bench.filter.held_keys() {
        scene.hold(held.count(settings)).await?;

        for (interface, caller) in callers.iter_mut() {
            caller.connect(&scene).await?;
            for feature in bench.filter.features(*interface) {
                let name = format!("{server}, {held} keys, {interface}, {feature}");
                let [ratio, micros, reference_micros] =
                    compare(&scene, feature, caller, reference, settings)
                        .await
                        .map_err(|error| format!("{name}: {error}"))?;

                let [ratio_text, micros_text] = [ratio, micros].map(format_number);
                eprintln!("  {name} | {ratio_text}x | {micros_text} µs");
                bench.record_feature(FeatureCost {
                    server,
                    held,
                    feature,
                    interface: *interface,
                    ratio,
                    micros,
                    reference_micros,
                    machine: describe_machine(),
                })?;
            }
        }
    }
    scene.check_no_loss().await
}

/// Returns the rounds' medians of the ratio, the feature's µs and the reference's µs.
async fn compare(
    scene: &Scene,
    feature: Feature,
    caller: &mut Caller,
    reference: &mut Caller,
    settings: RunSettings,
) -> Result<[f64; 3], Error> {
    // A runtime that compiles at run time needs many calls to reach its speed.
    let clock = Clock::system();
    let warm_at = clock.now().saturating_add(settings.round_duration);
    while clock.now() < warm_at {
        scene.time(feature, caller).await?;
    }

    let mut columns = [const { Vec::new() }; 3];
    for _ in 0..settings.rounds {
        let ours = run_round(scene, feature, caller, settings).await?;
        let plain = run_round(scene, Feature::Lock, reference, settings).await?;
        for (column, value) in columns.iter_mut().zip([ours / plain, ours, plain]) {
            column.push(value);
        }
    }
    Ok(columns.map(|mut column| median(&mut column)))
}

/// Returns the median µs of a call.
async fn run_round(
    scene: &Scene,
    feature: Feature,
    caller: &mut Caller,
    settings: RunSettings,
) -> Result<f64, Error> {
    let mut times = Vec::new();
    for _ in 0..settings.feature_calls {
        sleep(THINK_TIME).await;
        times.push(scene.time(feature, caller).await?);
    }
    Ok(median(&mut times))
}
