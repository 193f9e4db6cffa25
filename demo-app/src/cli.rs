//! The command line: commands, logging, and exit codes.

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::error::{CommandError, command_error};
use crate::output::print_stderr;
use crate::supervisor::child;
use crate::{bank, cards, hold, load, race};

/// The exit code for invalid usage or configuration (`EX_USAGE` in sysexits.h).
const EXIT_USAGE: u8 = 64;

/// A bank that loses money without Pawl and keeps it with Pawl.
#[derive(Debug, Parser)]
#[command(
    name = "pawl-demo",
    version,
    about,
    after_help = "\
EXIT CODES
  0   success
  1   failure, such as money lost under a lock or an unreachable server
  64  usage or configuration error

See `pawl-demo COMMAND --help` for a command's options. Logs go to stderr; set RUST_LOG=debug for more detail."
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
    command: DemoCommand,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Subcommand)]
enum DemoCommand {
    /// Run one replica of the bank
    Bank(bank::BankOptions),
    /// Start banks and sidecars, run deductions concurrently in every lock mode, and check the
    /// results
    Race(race::RaceOptions),
    /// Compare four ways to protect an account while a payment calls a slow card network
    Cards(cards::CardOptions),
    /// Send requests to a running bank at a fixed rate, and report latencies
    Load(load::LoadOptions),
    /// Acquire a lock, hold it for a while and release it, printing each step
    Hold(hold::HoldOptions),
    /// Run a program that is killed when its parent exits
    #[command(hide = true, disable_help_flag = true)]
    Child(child::ChildOptions),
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
                ExitCode::from(EXIT_USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };

    let default_filter = match cli.command {
        DemoCommand::Bank(_) => "info",
        // The race reports a failing backend once. The client would warn at each attempt.
        DemoCommand::Race(_) => "warn,pawl_client=error",
        _ => "warn",
    };
    init_logging(cli.log_format, default_filter);

    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(command_error("cannot start the runtime"));
    let Err(error) = runtime.and_then(|runtime| runtime.block_on(run(&cli.command))) else {
        return ExitCode::SUCCESS;
    };

    print_stderr(format_args!("pawl-demo: {error}"));
    match error {
        CommandError::Usage(_) => ExitCode::from(EXIT_USAGE),
        CommandError::Failed(_) => ExitCode::FAILURE,
    }
}

/// Runs a command. The first Ctrl-C or SIGTERM starts a graceful shutdown, and the second one
/// aborts the command.
async fn run(command: &DemoCommand) -> Result<(), CommandError> {
    let stop = CancellationToken::new();
    let work = async {
        match command {
            DemoCommand::Bank(options) => bank::run(options, &stop).await,
            DemoCommand::Race(options) => race::run(options, &stop).await,
            DemoCommand::Cards(options) => cards::run(options, &stop).await,
            DemoCommand::Load(options) => load::run(options, &stop).await,
            DemoCommand::Hold(options) => hold::run(options, &stop).await,
            DemoCommand::Child(options) => child::run(options),
        }
    };

    let listen = |kind| signal(kind).map_err(command_error("cannot install signal handlers"));
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    // Cancels `stop` on the first signal, and completes on the second.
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
fn init_logging(format: LogFormat, default_filter: &str) {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // If standard error is closed, reporting that there would panic.
        .log_internal_errors(false)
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
