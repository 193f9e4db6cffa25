//! Runs other programs, and waits for conditions.

use std::{
    ffi::OsStr,
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use pawl_fixtures::wait::wait_for;

use super::error::{ClusterError, Result};

/// Creates a command for [`run`].
pub(crate) fn command<S: AsRef<OsStr>>(
    program: impl AsRef<OsStr>,
    arguments: impl IntoIterator<Item = S>,
) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Runs the command and returns its standard output.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = command.output().map_err(|source| ClusterError::Spawn {
        program: program_name(command),
        source,
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    Err(ClusterError::CommandFailed {
        command: command_line(command),
        status: output.status,
        stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

/// Runs the command with a file as its standard input.
pub(crate) fn run_with_stdin(command: &mut Command, file: &Path) -> Result<String> {
    let input = std::fs::File::open(file).map_err(super::error::file_error(file))?;
    run(command.stdin(input))
}

/// Runs `ip` from iproute2 with these space-separated arguments.
pub(crate) fn ip(arguments: &str) -> Result<String> {
    run(&mut command("ip", arguments.split_whitespace()))
}

/// Prints a progress message to stderr.
pub(crate) fn print_progress(text: &str) {
    // Writing fails if the terminal was closed.
    drop(writeln!(std::io::stderr().lock(), "{text}"));
}

fn program_name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(OsStr::to_string_lossy).collect();
    words.join(" ")
}

/// Polls `condition` every 20 ms until it returns `true`, and fails after `timeout`.
pub(crate) fn wait_until(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> bool,
) -> Result<()> {
    wait_for(description)
        .within(timeout)
        .every(Duration::from_millis(20))
        .try_block_until_ok(|| condition().ok_or(()))
        .map_err(|()| ClusterError::Timeout {
            operation: description.to_owned(),
            seconds: timeout.as_secs(),
            hint: String::new(),
        })
}
