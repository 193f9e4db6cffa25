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

/// The exit code for invalid usage or configuration (`EX_USAGE` in sysexits.h).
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
    /// The log format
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
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one replica of the bank
    Bank(bank::Options),
    /// Start banks and sidecars, run deductions concurrently in every lock mode, and check the
    /// results
    Race(race::Options),
    /// Send requests to a running bank at a fixed rate, and report latencies
    Load(load::Options),
    /// Acquire a lock, hold it for a while and release it, printing each step
    Hold(hold::Options),
    /// Run a program that is killed when its parent exits
    #[command(hide = true, disable_help_flag = true)]
    Child(child::Options),
}

/// Parses the command line, runs the command, and returns the exit code.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // If printing fails, there is no other way to report the error.
            let _ = error.print();

            // clap also returns `--help` and `--version` as errors, but prints them to stdout.
            return if error.use_stderr() {
                ExitCode::from(USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };

    let default_filter = match cli.command {
        Command::Bank(_) => "info",
        _ => "warn",
    };
    log_to_stderr(cli.log_format, default_filter);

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

/// Runs a command. The first Ctrl-C or SIGTERM starts a graceful shutdown, and the second one
/// aborts the command.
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
        result = work => result,
        () = signals => Err(CommandError::Failed("stopped by a second signal".to_owned())),
    }
}

/// Sends logs to stderr. `default_filter` applies unless `RUST_LOG` holds a valid filter.
fn log_to_stderr(format: LogFormat, default_filter: &str) {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);

    match format {
        LogFormat::Text => subscriber
            .with_target(false)
            .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
            .init(),
        LogFormat::Json => subscriber.json().init(),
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
