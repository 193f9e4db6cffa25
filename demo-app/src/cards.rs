//! `pawl-demo cards`: payments that call a slow card network, with four ways to protect an account.
//!
//! Each [`replica`] has its own connection pool and sidecar. A [`round`] sends a burst of payments
//! from one account, and single payments from others. [`report`] presents the results. They depend
//! on the delay of the [`network`], and not on the speed of the machine.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio_util::sync::CancellationToken;

mod network;
mod replica;
mod report;
mod round;

use crate::clock;
use crate::error::{CommandError, command_error, run_until_stopped, usage_error};
use crate::output::{print_stderr, print_stdout};
use crate::sidecar::{PolicyConfig, SidecarGroup, backend::BackendUrl};
use crate::store::{StoreOptions, pool::ConnectionPool, postgres::PostgresDriver};
use replica::{LOCK_WAIT, PaymentReplica, PaymentStrategy};
use round::CardRound;

const REPLICAS: usize = 2;
/// The schema of the accounts and payments.
const SCHEMA: &str = "cards_pawl_demo";
const LEASE_TTL: Duration = Duration::from_secs(10);

/// Compares four ways to protect an account while a payment calls a slow card network.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLE
  pawl-demo cards --postgres postgres://me@localhost/scratch

Takes about 20 s, prints a table, and writes cards.json and cards.svg into --out.
Use a database that nothing else uses: this replaces the schema cards_pawl_demo, and creates the schema pawl.
docs/payments.md explains the result.")]
pub struct CardOptions {
    /// The database for both the accounts and the locks. Set its password in PGPASSWORD
    #[arg(long, value_name = "URL")]
    pub postgres: String,

    /// Directory for the results
    #[arg(long, default_value = "target/cards", value_name = "DIR")]
    pub out: PathBuf,
}

/// Runs the comparison and reports its results.
pub async fn run(options: &CardOptions, stop: &CancellationToken) -> Result<(), CommandError> {
    let store_options = StoreOptions {
        schema: SCHEMA.to_owned(),
        ca_file: None,
    };
    let driver = PostgresDriver::new(&options.postgres, &store_options);
    let driver = Arc::new(driver.map_err(usage_error("--postgres"))?);
    std::fs::create_dir_all(&options.out).map_err(command_error(options.out.display()))?;

    let sidecars = run_until_stopped(stop, start_sidecars(&options.postgres)).await?;
    let rounds = run_until_stopped(stop, run_rounds(driver, &sidecars)).await;
    sidecars.supervisor.stop().await;
    let rounds = rounds?;

    print_stdout(report::render_table(&rounds));
    let json = format!("{:#}\n", json!(rounds));
    for (name, text) in [
        ("cards.json", json),
        ("cards.svg", report::draw_chart(&rounds)),
    ] {
        let path = options.out.join(name);
        std::fs::write(&path, text).map_err(command_error(path.display()))?;
        print_stdout(path.display());
    }

    Ok(())
}

async fn start_sidecars(url: &str) -> Result<SidecarGroup, CommandError> {
    let policy = PolicyConfig {
        name: "accounts",
        namespace: &format!("cards-{:x}", clock::wall_ms()),
        backend: &BackendUrl::new(url),
        ttl: LEASE_TTL,
        max_ttl: LEASE_TTL,
        max_wait: LOCK_WAIT,
    };
    let identities: Vec<String> = (1..=REPLICAS).map(|n| format!("cards-{n}")).collect();

    SidecarGroup::start(None, &policy, &identities, None).await
}

/// Runs one round for each strategy, all with the same pools.
async fn run_rounds(
    driver: Arc<PostgresDriver>,
    sidecars: &SidecarGroup,
) -> Result<Vec<CardRound>, CommandError> {
    let mut replicas = Vec::new();
    for url in &sidecars.urls {
        let replica = PaymentReplica::connect(driver.clone(), url).await;
        replicas.push(replica.map_err(command_error("a replica cannot connect"))?);
    }
    let observer = ConnectionPool::new(driver, 1);

    let mut rounds = Vec::new();
    for strategy in PaymentStrategy::ALL {
        print_stderr(format_args!("{} …", strategy.label()));
        let round = CardRound::run(strategy, &replicas, &observer).await;
        rounds.push(round.map_err(command_error(strategy.label()))?);
    }

    Ok(rounds)
}
