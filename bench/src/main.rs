//! `pawl-bench`: runs the benchmarks and publishes their results.

use std::{
    net::SocketAddr,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::Duration,
};

use clap::{Parser, Subcommand, ValueEnum};
use futures::FutureExt as _;
use pawl_bench::{
    Error,
    bench::{Bench, RunSettings},
    cases::{BenchCase, features::FeatureFilter},
    delay, quick, results, table,
};
use pawl_kit::clock::Clock;

/// Measures Pawl against other lock clients, in one run on one machine.
///
/// Merges the results with those of earlier runs in bench.json. Exits with 1 if a case could not
/// run. A missed bound is reported, but is not a failure.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    role: Option<BenchCommand>,
    /// The cases to run. Runs all of them by default.
    #[arg(value_enum)]
    cases: Vec<BenchCase>,
    /// Only checks that the cases run, with tiny counts. The results are not published.
    #[arg(long)]
    trial: bool,
    /// The directory for the results.
    #[arg(long, global = true, default_value = "target/bench")]
    out: PathBuf,
    #[command(flatten)]
    filter: FeatureFilter,
}

#[derive(Subcommand)]
enum BenchCommand {
    /// Writes the results into the documentation. Rows without a new result keep their figures.
    Publish {
        /// The documentation directory.
        #[arg(long, default_value = "docs")]
        docs: PathBuf,
    },
    /// Counts commands, system calls and bytes. Exits with 1 if a count exceeds its limit.
    Quick,
    /// Runs a relay that adds some microseconds to each round trip.
    #[command(hide = true)]
    Delay { server: SocketAddr, micros: u64 },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("pawl-bench: {}", format_with_causes(error.as_ref()));
            ExitCode::from(2)
        }
    }
}

fn format_with_causes(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", format_with_causes(cause)),
        None => error.to_string(),
    }
}

/// Runs the selected command, and returns whether it succeeded.
async fn run(arguments: Arguments) -> Result<bool, Error> {
    let Arguments {
        role,
        cases,
        trial,
        out,
        filter,
    } = arguments;

    match role {
        None if trial => {
            return measure(&cases, &out.join("trial"), RunSettings::TRIAL, filter).await;
        }
        None => return measure(&cases, &out, RunSettings::FULL, filter).await,
        Some(BenchCommand::Quick) => return quick::run(&out).await,
        Some(BenchCommand::Publish { docs }) => results::publish(&out, &docs)?,
        Some(BenchCommand::Delay { server, micros }) => {
            delay::serve(server, Duration::from_micros(micros)).await?;
        }
    }
    Ok(true)
}

/// Runs the selected cases and prints the table. Returns whether all of them completed.
async fn measure(
    cases: &[BenchCase],
    dir: &Path,
    settings: RunSettings,
    filter: FeatureFilter,
) -> Result<bool, Error> {
    pin_to_two_cores();
    let mut bench = Bench::open(dir, settings)?;
    bench.filter = filter;
    let clock = Clock::system();
    let mut failed = Vec::new();

    let is_selected = |case: &&BenchCase| cases.is_empty() || cases.contains(case);
    for case in BenchCase::value_variants().iter().filter(is_selected) {
        eprintln!("{case:?}");
        let start = clock.now();
        // The code that starts servers is shared with the tests, so it panics on failure.
        let result = AssertUnwindSafe(case.run(&mut bench)).catch_unwind().await;
        if let Err(error) = result.unwrap_or_else(|_| Err("a panic, see above".into())) {
            eprintln!("  failed: {}", format_with_causes(error.as_ref()));
            failed.push(case);
        }
        eprintln!("  {:.0?}", clock.now().saturating_since(start));
    }

    println!("{}", table::render_figures(&bench.results));
    print!("{}", table::render_measurements(&bench.results));
    if !failed.is_empty() {
        eprintln!("These cases failed, and their remaining rows keep earlier figures: {failed:?}");
    }
    Ok(failed.is_empty())
}

/// Pins this process to two cores, because the ratios depend on the number of cores and the bounds
/// assume two. All servers and clients inherit the affinity.
fn pin_to_two_cores() {
    let pid = std::process::id().to_string();
    let pinned = Command::new("taskset").args(["-acp", "0,1", &pid]).output();
    if !pinned.is_ok_and(|output| output.status.success()) {
        eprintln!("taskset cannot restrict the run to the cores 0 and 1, so it uses all");
    }
}
