//! `pawl-demo child`: executes another program, which the kernel kills when the parent exits for
//! any reason.
//!
//! A parent cannot set the parent-death signal for its child without unsafe code. So this command
//! sets the signal for itself and then calls `exec`, which preserves the setting. Only Linux has
//! that signal, so on other systems the program outlives a parent that is killed.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use rustix::process::{Pid, getppid};

use crate::error::{CommandError, command_error};

/// Executes a program that is killed when its parent exits.
#[derive(Debug, Clone, Args)]
pub struct ChildOptions {
    /// The parent's process id
    #[arg(long)]
    pub parent: i32,
    /// The program to execute
    pub program: PathBuf,
    /// The program's subcommand
    pub command: Option<String>,
}

/// Replaces this process with the program. Returns only on failure.
pub fn run(options: &ChildOptions) -> Result<(), CommandError> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(command_error("cannot set the parent-death signal"))?;

    // If the parent exited before the signal was set, the kernel would never kill this process.
    if getppid() != Pid::from_raw(options.parent) {
        return Err(CommandError::Failed(
            "the parent process has exited".to_owned(),
        ));
    }

    let error = Command::new(&options.program).args(&options.command).exec();
    Err(error).map_err(command_error(format!(
        "cannot run {}",
        options.program.display()
    )))
}
