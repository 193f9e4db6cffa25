//! `pawl-demo race`: bank replicas deduct from one account concurrently, once for each lock mode.
//!
//! [`environment`] starts the sidecars, and [`banks`] starts the replicas. Each [`round`] sends the
//! deductions and checks the result. [`report`] and [`chart`] present the results of all rounds.

use std::net::SocketAddr;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

mod banks;
mod chart;
mod environment;
mod options;
mod report;
mod round;
mod serve;

pub use options::RaceOptions;

use crate::bank::mode::LockMode;
use crate::error::{CommandError, command_error, run_until_stopped};
use crate::output::print_stdout;
use crate::sidecar::backend::BackendUrl;
use banks::ReplicaGroup;
use environment::RaceEnvironment;
use report::RaceReport;
use round::RaceRound;

/// Concurrent deductions per replica in the large round.
const DEDUCTIONS_PER_REPLICA: usize = 4;
/// How many times the unlocked mode is run before concluding that it loses no money. Each retry
/// doubles the think time, which is the pause between reading the balance and writing it.
const MAX_UNLOCKED_ATTEMPTS: u32 = 4;

/// Runs the race and reports its results. Fails if money is lost under a lock, or if none is lost
/// without one.
pub async fn run(options: &RaceOptions, stop: &CancellationToken) -> Result<(), CommandError> {
    let backend = BackendUrl::new(&options.backend);
    let page_address = options.serve.map(serve::check_address).transpose()?;

    let env = run_until_stopped(stop, RaceEnvironment::start(options, &backend)).await?;
    let result = run_and_report(&env, page_address, stop).await;
    env.sidecars.supervisor.stop().await;
    result
}

/// Runs all rounds, prints and saves the results, and then serves the live page if one was
/// requested.
async fn run_and_report(
    env: &RaceEnvironment<'_>,
    page_address: Option<SocketAddr>,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let report = RaceReport::new(env, run_until_stopped(stop, run_all_modes(env)).await?);

    print_stdout(format_args!("\n{}\n", report.render_table()));
    let json = format!("{:#}\n", report.to_json());
    for (name, text) in [("race.json", json), ("race.svg", chart::draw(&report))] {
        let path = env.options.out.join(name);
        std::fs::write(&path, text).map_err(command_error(path.display()))?;
        print_stdout(path.display());
    }

    if let Some(address) = page_address {
        serve::run(env, address, stop).await?;
    }

    if report.failures.is_empty() {
        return Ok(());
    }

    let message = format!("the race failed; the logs are in {}", env.log_dir.display());
    Err(CommandError::Failed(message))
}

/// Runs the rounds of every lock mode.
async fn run_all_modes(env: &RaceEnvironment<'_>) -> Result<Vec<RaceRound>, CommandError> {
    env.wait_for_backend().await?;

    let mut all_rounds = Vec::new();
    for mode in LockMode::ALL {
        let mut think_time = env.options.think;
        let mut rounds = run_rounds(env, mode, think_time).await?;

        // Without a lock, updates are lost only if deductions overlap, so lengthen the pause
        // between the read and the write until they do.
        for _ in 1..MAX_UNLOCKED_ATTEMPTS {
            if mode != LockMode::None || rounds.iter().all(|round| round.lost_updates > 0) {
                break;
            }

            think_time = think_time.max(Duration::from_millis(5)) * 2;
            env.print_progress(&format!(
                "no update was lost; retrying with --think {think_time:?}"
            ));
            rounds = run_rounds(env, mode, think_time).await?;
        }

        all_rounds.extend(rounds);
    }

    Ok(all_rounds)
}

/// Runs a small round with two deductions on two replicas, and a large round on all replicas.
async fn run_rounds(
    env: &RaceEnvironment<'_>,
    mode: LockMode,
    think_time: Duration,
) -> Result<Vec<RaceRound>, CommandError> {
    let replica_count = usize::from(env.options.replicas);
    let store = env.store("race.db");
    let banks = ReplicaGroup::start(env, mode, think_time, &store, replica_count).await?;

    let mut rounds = Vec::new();
    for (replicas, operations) in [
        (2, 2),
        (replica_count, replica_count * DEDUCTIONS_PER_REPLICA),
    ] {
        // Each run and round gets its own account, because they may share a store.
        let user = format!("{}-{}-{replicas}-{think_time:?}", env.name, mode.name());
        let round = RaceRound::run(&banks.replicas[..replicas], mode, operations, &user).await?;
        env.print_progress(&round.to_string());
        rounds.push(round);
    }

    banks.supervisor.stop().await;
    Ok(rounds)
}
