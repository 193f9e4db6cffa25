//! `pawl`: runs a command under a lock, and shows who holds a key.
//!
//! # Invariants
//! * The command's process group has ended before the lease's deadline, by the boot clock ([`run`]).
//! * The lease is released only after that group has ended, also if this program is killed.
//! * A run is marked as done only after that group has ended with the exit code 0, under a lease that was never lost.
//!
//! # Must not depend on
//! An async runtime, or the sidecar's code: the program is small, starts in a millisecond, and uses the HTTP API alone.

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
    let done = run::helper::main(env::args_os().skip(1)).unwrap_or_else(|| {
        match Args::try_parse() {
            Ok(args) => execute(args.verb),
            Err(error) => {
                // An error means that the reader has left.
                let _ = error.print();
                Ok(if error.use_stderr() {
                    failure::USAGE
                } else {
                    0
                })
            }
        }
    });
    ExitCode::from(done.unwrap_or_else(|failure| {
        say(&failure);
        failure.code()
    }))
}

/// Returns the exit code.
fn execute(verb: Verb) -> Result<u8, Failure> {
    match verb {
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

/// Writes a line to standard output. A reader that has left, as `head` does, is no error.
fn print(line: impl Display) -> Result<(), Failure> {
    match writeln!(io::stdout(), "{line}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Writes a line to standard error, in one piece because other processes share it.
fn say(line: impl Display) {
    // There is no other place to report an error.
    let _ = io::stderr().write_all(format!("pawl: {line}\n").as_bytes());
}
