//! `pawl-demo race`: bank replicas deduct from one account concurrently, once for each lock mode.
//!
//! [`environment`] starts the sidecars, and [`banks`] starts the replicas. Each [`round`] sends the
//! deductions and checks the result. [`report`] and [`chart`] present the results of all rounds.

use std::net::SocketAddr;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

mod banks;
mod chart;
mod options;
mod report;
mod round;
mod serve;
mod stage;

pub use options::Options;

use crate::bank::mode::LockMode;
use crate::error::{CommandError, failed};
use crate::sidecar::backend::Backend;
use banks::Banks;
use report::Report;
use round::Round;
use stage::Stage;

/// Concurrent deductions per replica in the large round.
const PER_REPLICA: usize = 4;
/// How many times the unlocked mode is run before concluding that it loses no money. Each retry
/// doubles the pause between the read and the write.
const TRIES: u32 = 4;

/// Runs the race and reports its results. Fails if money is lost under a lock, or if none is lost
/// without one.
pub async fn run(options: &Options, stop: &CancellationToken) -> Result<(), CommandError> {
    let backend = Backend::parse(&options.backend)?;
    let page_address = options.serve.map(serve::check).transpose()?;

    let env = unless_stopped(stop, Stage::start(options, &backend)).await?;
    let result = show(&env, page_address, stop).await;
    env.sidecars.supervisor.stop().await;
    result
}

/// Runs all rounds, prints and saves the results, and then serves the live page if one was
/// requested.
async fn show(
    env: &Stage<'_>,
    page_address: Option<SocketAddr>,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let report = Report::new(env, unless_stopped(stop, all_modes(env)).await?);

    println!("\n{}\n", report.table());
    let json = format!("{:#}\n", report.json());
    for (name, text) in [("race.json", json), ("race.svg", chart::draw(&report))] {
        let path = env.options.out.join(name);
        std::fs::write(&path, text).map_err(failed(path.display()))?;
        println!("{}", path.display());
    }

    if let Some(address) = page_address {
        serve::run(env, address, stop).await?;
    }

    if report.failures.is_empty() {
        return Ok(());
    }

    let message = format!("the race failed; the logs are in {}", env.logs.display());
    Err(CommandError::Failed(message))
}

/// Runs `work`, but fails if `stop` is cancelled first.
async fn unless_stopped<T>(
    stop: &CancellationToken,
    work: impl Future<Output = Result<T, CommandError>>,
) -> Result<T, CommandError> {
    let stopped = || Err(CommandError::Failed("stopped before the end".to_owned()));
    stop.run_until_cancelled(work).await.unwrap_or_else(stopped)
}

/// Runs the rounds of every lock mode.
async fn all_modes(env: &Stage<'_>) -> Result<Vec<Round>, CommandError> {
    env.wait_for_the_backend().await?;

    let mut all_rounds = Vec::new();
    for mode in LockMode::ALL {
        let mut think = env.options.think;
        let mut rounds = two_rounds(env, mode, think).await?;

        // Without a lock, updates are lost only if deductions overlap, so widen the window until
        // they do.
        for _ in 1..TRIES {
            if mode != LockMode::None || rounds.iter().all(|round| round.lost_updates > 0) {
                break;
            }

            think = think.max(Duration::from_millis(5)) * 2;
            env.say(&format!("no update was lost; again with --think {think:?}"));
            rounds = two_rounds(env, mode, think).await?;
        }

        all_rounds.extend(rounds);
    }

    Ok(all_rounds)
}

/// Runs a small round with two deductions on two replicas, and a large round on all replicas.
async fn two_rounds(
    env: &Stage<'_>,
    mode: LockMode,
    think: Duration,
) -> Result<Vec<Round>, CommandError> {
    let replica_count = usize::from(env.options.replicas);
    let banks = Banks::start(env, mode, think, &vec![None; replica_count]).await?;

    let mut rounds = Vec::new();
    for (replicas, operations) in [(2, 2), (replica_count, replica_count * PER_REPLICA)] {
        // Each run and round gets its own account, because they may share a store.
        let user = format!("{}-{}-{replicas}-{think:?}", env.name, mode.name());
        let round = Round::play(&banks.replicas[..replicas], mode, operations, &user).await?;
        env.say(&round.to_string());
        rounds.push(round);
    }

    banks.supervisor.stop().await;
    Ok(rounds)
}
