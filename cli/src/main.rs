//! The `pawl` command-line tool, which runs a command under a lock and shows who holds a key.
//!
//! # Invariants
//! * The command's process group has exited before the lease's deadline, as measured on the boot
//!   clock (see [`run`]).
//! * The lease is only released after that group has exited, even if this program is killed.
//! * A run is only marked as done after that group has exited with code 0, under a lease that was
//!   never lost.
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
    args::{Args, Verb},
    failure::Failure,
};

mod args;
mod clock;
mod duration;
mod failure;
mod run;
mod show;
mod sidecar;

fn main() -> ExitCode {
    // `pawl run` re-executes this program for its helper processes, which bypass clap.
    let result = run::helper::main(env::args_os().skip(1)).unwrap_or_else(|| {
        match Args::try_parse() {
            Ok(args) => execute(args.verb),
            Err(error) => {
                // Printing only fails if the reader has closed the pipe.
                let _ = error.print();
                Ok(if error.use_stderr() {
                    failure::USAGE
                } else {
                    0
                })
            }
        }
    });

    ExitCode::from(result.unwrap_or_else(|error| {
        say(&error);
        error.code()
    }))
}

/// Executes a subcommand, and returns the exit code.
fn execute(subcommand: Verb) -> Result<u8, Failure> {
    match subcommand {
        Verb::Run(run) => return run::run(run),
        Verb::Who { key, show } => show::who(&show, &key)?,
        Verb::List { show } => show::list(&show)?,
        Verb::Fence { key, token, show } => show::fence(&show, &key, token)?,
        Verb::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Args::command(), "pawl", &mut script);
            print(String::from_utf8_lossy(&script).trim_end())?;
        }
        Verb::Man { directory } => {
            clap_mangen::generate_to(Args::command(), &directory).map_err(|error| {
                Failure::Usage(format!("cannot write to {}: {error}", directory.display()))
            })?;
        }
    }

    Ok(0)
}

/// Writes a line to standard output. It is not an error if the reader has closed the pipe, as
/// `head` does.
fn print(line: impl Display) -> Result<(), Failure> {
    match writeln!(io::stdout(), "{line}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Writes a line to standard error. It uses a single write, because other processes share the
/// stream.
fn say(line: impl Display) {
    // If this fails, there is nowhere left to report it.
    let _ = io::stderr().write_all(format!("pawl: {line}\n").as_bytes());
}
