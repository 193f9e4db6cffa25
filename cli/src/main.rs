//! The `pawl` command-line tool, which runs a command under a lock and shows who holds a key.
//! Under the name `kubectl-pawl`, it is a [plugin of kubectl](kubectl).
//!
//! # Invariants
//! * The command and all of its descendants have exited before the lease's deadline, as measured on
//!   the boot clock (see [`run`]).
//! * The lease is only released after they have exited, even if this program is killed. The
//!   exceptions are helper daemons such as `gpg-agent`, and what `--close` leaves running.
//! * A run is only marked as done if the command exited with code 0, without an interruption, and
//!   under a lease that was never lost.
//!
//! # Must not depend on
//! An async runtime, or the sidecar's code. The program is small, starts in a millisecond, and only
//! uses the HTTP API.

use std::{
    env,
    fmt::Display,
    io::{self, Write},
    process::ExitCode,
};

use clap::{CommandFactory, Parser};

use crate::{
    args::{CliArgs, CliCommand},
    error::CliError,
};

mod args;
mod break_lease;
mod clock;
mod database_guard;
mod describe;
mod duration;
mod error;
mod forget;
mod kubectl;
mod list;
mod list_all;
mod poll;
mod run;
mod show;
mod sidecar;
mod status;
mod text;
mod who;

fn main() -> ExitCode {
    // `pawl run` re-executes this program for its helper processes, which bypass clap.
    let result = run::helper::try_run(env::args_os().skip(1)).unwrap_or_else(|| {
        let result = if kubectl::is_plugin() {
            kubectl::PluginArgs::try_parse().map(kubectl::execute)
        } else {
            CliArgs::try_parse_checked().map(|args| execute(args.subcommand))
        };
        result.unwrap_or_else(|error| Ok(print_usage(&error)))
    });

    ExitCode::from(result.unwrap_or_else(|error| {
        print_stderr(&error);
        if error.exit_code() == error::EXIT_USAGE {
            print_stray_settings();
        }
        error.exit_code()
    }))
}

/// Prints the help, the version or a usage error, and returns the exit code.
fn print_usage(error: &clap::Error) -> u8 {
    // Printing only fails if the reader has closed the pipe.
    let _ = error.print();
    if error.use_stderr() {
        print_stray_settings();
        error::EXIT_USAGE
    } else {
        0
    }
}

/// Names the settings that start or end with an invisible character, after a usage error.
fn print_stray_settings() {
    for note in pawl_lock::invisible::stray_setting_notes(env::args_os(), env::vars_os()).lines() {
        print_stderr(note);
    }
}

/// Executes a subcommand, and returns the exit code.
fn execute(subcommand: CliCommand) -> Result<u8, CliError> {
    match subcommand {
        CliCommand::Run(options) => return run::run(options),
        CliCommand::Step(options) => return run::steps::run_step(options),
        CliCommand::Acquire(options) => return run::steps::acquire(&options),
        CliCommand::Release { stop } => run::steps::release(stop)?,
        CliCommand::Who {
            key,
            permits,
            occurrence,
            options,
        } => match (permits, occurrence) {
            (_, Some(occurrence)) => return who::show_run(&options, &key, &occurrence),
            (Some(count), None) => who::who_has_permits(&options, &key, count)?,
            (None, None) => who::who(&options, &key)?,
        },
        CliCommand::List {
            key,
            all,
            done,
            json,
            mut options,
        } => {
            if json {
                options.output = show::OutputFormat::Json;
            }

            let invalid = |error| CliError::Usage(format!("invalid value for '[KEY]': {error}"));
            if all || done {
                let prefix = key.unwrap_or_default().parse().map_err(invalid)?;
                let list = if all {
                    list_all::list_held
                } else {
                    list_all::list_done
                };
                list(&options, &prefix)?;
            } else {
                let key = key.as_deref().map(args::parse_any_key).transpose();
                list::list(&options, key.map_err(invalid)?.as_ref())?;
            }
        }
        CliCommand::Status(options) => return status::status(&options),
        CliCommand::Break(options) => break_lease::break_lease(&options)?,
        CliCommand::Forget(options) => forget::forget(&options)?,
        CliCommand::Guard { database } => print_stdout(database.sql().trim_end())?,
        CliCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut CliArgs::command(), "pawl", &mut script);
            print_stdout(String::from_utf8_lossy(&script).trim_end())?;
        }
        CliCommand::Man { directory } => {
            clap_mangen::generate_to(CliArgs::command(), &directory).map_err(|error| {
                CliError::Usage(format!("cannot write to {}: {error}", directory.display()))
            })?;
        }
    }

    Ok(0)
}

/// Writes a line to standard output. It is not an error if the reader has closed the pipe, as
/// `head` does.
fn print_stdout(line: impl Display) -> Result<(), CliError> {
    match writeln!(io::stdout(), "{line}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Writes a line to standard error. It uses a single write, because other processes share the
/// stream.
fn print_stderr(line: impl Display) {
    // If this fails, there is nowhere left to report it.
    let _ = io::stderr().write_all(format!("pawl: {line}\n").as_bytes());
}
