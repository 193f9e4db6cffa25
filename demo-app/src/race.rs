//! The race: concurrent deductions from one account, by replicas of the bank, in every lock mode.
//!
//! [`stage`] starts the sidecars and [`banks`] the replicas. A [`round`] sends the deductions and judges the result.
//! [`report`] and [`chart`] show all rounds.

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
/// How often the unlocked mode may try to lose money. Each time the pause between read and write doubles.
const TRIES: u32 = 4;

/// Runs the race and shows its results. It fails if a lock mode loses money, or if the unlocked mode does not.
pub async fn run(options: &Options, stop: &CancellationToken) -> Result<(), CommandError> {
    let backend = Backend::parse(&options.backend)?;
    let page = options.serve.map(serve::check).transpose()?;
    let stage = unless_stopped(stop, Stage::start(options, &backend)).await?;
    let outcome = show(&stage, page, stop).await;
    stage.sidecars.supervisor.stop().await;
    outcome
}

async fn show(
    stage: &Stage<'_>,
    page: Option<SocketAddr>,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let report = Report::new(stage, unless_stopped(stop, all_modes(stage)).await?);
    println!("\n{}\n", report.table());
    let json = format!("{:#}\n", report.json());
    for (name, text) in [("race.json", json), ("race.svg", chart::draw(&report))] {
        let path = stage.options.out.join(name);
        std::fs::write(&path, text).map_err(failed(path.display()))?;
        println!("{}", path.display());
    }
    if let Some(address) = page {
        serve::run(stage, address, stop).await?;
    }
    if report.failures.is_empty() {
        return Ok(());
    }
    let text = format!("the race failed; the logs are in {}", stage.logs.display());
    Err(CommandError::Failed(text))
}

async fn unless_stopped<T>(
    stop: &CancellationToken,
    work: impl Future<Output = Result<T, CommandError>>,
) -> Result<T, CommandError> {
    let stopped = || Err(CommandError::Failed("stopped before the end".to_owned()));
    stop.run_until_cancelled(work).await.unwrap_or_else(stopped)
}

async fn all_modes(stage: &Stage<'_>) -> Result<Vec<Round>, CommandError> {
    stage.wait_for_the_backend().await?;
    let mut all = Vec::new();
    for mode in LockMode::ALL {
        let mut think = stage.options.think;
        let mut rounds = two_rounds(stage, mode, think).await?;
        for _ in 1..TRIES {
            if mode != LockMode::None || rounds.iter().all(|round| round.lost_updates > 0) {
                break;
            }
            think = think.max(Duration::from_millis(5)) * 2;
            stage.say(&format!("no update was lost; again with --think {think:?}"));
            rounds = two_rounds(stage, mode, think).await?;
        }
        all.extend(rounds);
    }
    Ok(all)
}

/// A round with two deductions, and a round with many.
async fn two_rounds(
    stage: &Stage<'_>,
    mode: LockMode,
    think: Duration,
) -> Result<Vec<Round>, CommandError> {
    let many = usize::from(stage.options.replicas);
    let banks = Banks::start(stage, mode, think, &vec![None; many]).await?;
    let mut rounds = Vec::new();
    for (replicas, operations) in [(2, 2), (many, many * PER_REPLICA)] {
        // The accounts of all runs and rounds differ, because they may share a store.
        let user = format!("{}-{}-{replicas}-{think:?}", stage.name, mode.name());
        let round = Round::play(&banks.replicas[..replicas], mode, operations, &user).await?;
        stage.say(&round.to_string());
        rounds.push(round);
    }
    banks.supervisor.stop().await;
    Ok(rounds)
}
