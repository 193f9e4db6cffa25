//! The command line: commands, logging, and exit codes.

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::error::{CommandError, failed};
use crate::supervisor::child;
use crate::{bank, hold, load, race};

/// The exit code for wrong usage or configuration (`EX_USAGE` of sysexits.h).
const USAGE: u8 = 64;

/// A bank that loses money without Pawl and keeps it with Pawl.
#[derive(Debug, Parser)]
#[command(
    name = "pawl-demo",
    version,
    about,
    after_help = "\
EXIT CODES
  0   done, and all was as it should be
  1   it failed: money was lost under a lock, a server is missing, …
  64  wrong usage or configuration

Every option is described by `pawl-demo COMMAND --help`. Logs go to stderr; RUST_LOG=debug tells more."
)]
struct Cli {
    /// How logs are written
    #[arg(
        long,
        global = true,
        env = "LOG_FORMAT",
        value_enum,
        default_value = "text"
    )]
    log_format: LogFormat,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    /// For people
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one replica of the bank
    Bank(bank::Options),
    /// Start banks and sidecars, run deductions concurrently in every lock mode, and check the results
    Race(race::Options),
    /// Drive a running bank at a fixed rate and report latencies
    Load(load::Options),
    /// Take a lock, hold it for a while and release it, and print each step
    Hold(hold::Options),
    /// Run a program that is killed when its parent ends
    #[command(hide = true, disable_help_flag = true)]
    Child(child::Options),
}

/// Runs the program.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version are successful; everything else is wrong usage. If printing fails, there is no other way
            // to report it.
            let _ = error.print();
            return if error.use_stderr() {
                ExitCode::from(USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    let default = match cli.command {
        Command::Bank(_) => "info",
        _ => "warn",
    };
    log_to_stderr(cli.log_format, default);
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed("the runtime cannot be started"));
    let Err(error) = runtime.and_then(|runtime| runtime.block_on(run(&cli.command))) else {
        return ExitCode::SUCCESS;
    };
    eprintln!("pawl-demo: {error}");
    match error {
        CommandError::Usage(_) => ExitCode::from(USAGE),
        CommandError::Failed(_) => ExitCode::FAILURE,
    }
}

/// Runs a command. The first Ctrl-C or SIGTERM asks it to stop, and the second one does not wait for that.
async fn run(command: &Command) -> Result<(), CommandError> {
    let stop = CancellationToken::new();
    let work = async {
        match command {
            Command::Bank(options) => bank::run(options, &stop).await,
            Command::Race(options) => race::run(options, &stop).await,
            Command::Load(options) => load::run(options, &stop).await,
            Command::Hold(options) => hold::run(options, &stop).await,
            Command::Child(options) => child::run(options),
        }
    };
    let listen = |kind| signal(kind).map_err(failed("signals cannot be received"));
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let signals = async {
        for _ in 0..2 {
            tokio::select! {
                _ = interrupt.recv() => stop.cancel(),
                _ = terminate.recv() => stop.cancel(),
            }
        }
    };
    tokio::select! {
        outcome = work => outcome,
        () = signals => Err(CommandError::Failed("stopped by a second signal".to_owned())),
    }
}

fn log_to_stderr(format: LogFormat, default: &str) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default));
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    match format {
        LogFormat::Text => logs
            .with_target(false)
            .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
            .init(),
        LogFormat::Json => logs.json().init(),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
