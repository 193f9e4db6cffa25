//! Runs this backend under random faults.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::server::postgres::{PostgresOptions, PostgresServer};
use pawl_fixtures::evidence::Evidence;
use serde_json::json;
use tokio::{task::block_in_place, time::sleep};

use crate::scenarios::{
    cron::{TTL, check_job},
    nemesis::round_seeds,
};

mod promotion;

nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    advisory_keeps_its_guarantees: Advisory
);
nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    row_keeps_its_guarantees: Row
);
nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    pooled_keeps_its_guarantees: Pooled
);

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "runs rounds of faults for minutes"]
async fn promotion_keeps_its_guarantees() {
    for seed in round_seeds("promotion", promotion::ROUND_COUNT) {
        promotion::run_round(seed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs a job for half a minute"]
async fn a_crashing_postgres_skips_no_run() {
    let _evidence = Evidence::collect("crashing-postgres");
    let server = PostgresServer::start(PostgresOptions::default());
    let spec = json!({ "backend": server.backend(PostgresMode::Advisory) });

    let crashes = async {
        for _ in 0..3 {
            sleep(TTL * 2 + Duration::from_millis(rand::random_range(0..1_000))).await;
            block_in_place(|| server.crash_and_restart());
        }
        sleep(TTL * 2).await;
    };
    check_job(vec![spec; 3], 3, crashes).await;
}
