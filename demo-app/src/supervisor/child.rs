//! `pawl-demo child`: replaces itself with another program that the kernel kills when its parent ends for any reason.
//!
//! The parent cannot request this for a child without unsafe code, so the child requests it and then executes the
//! program. The setting persists across the exec.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use crate::error::{CommandError, failed};

/// Executes a program that ends with its parent.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The parent's process id
    #[arg(long)]
    pub parent: i32,
    /// The program
    pub program: PathBuf,
    /// Its subcommand
    pub command: Option<String>,
}

/// Executes the program. Returns only if that failed.
pub fn run(options: &Options) -> Result<(), CommandError> {
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(failed("cannot be tied to the parent"))?;
    // If the parent ended before the setting took effect, the kernel would never end this process.
    if getppid() != Pid::from_raw(options.parent) {
        return Err(CommandError::Failed("the parent has ended".to_owned()));
    }
    let error = Command::new(&options.program).args(&options.command).exec();
    Err(error).map_err(failed(format!("cannot run {}", options.program.display())))
}
