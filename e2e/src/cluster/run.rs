//! Runs other programs, and waits for conditions.

use std::{
    ffi::OsStr,
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use pawl_kit::clock::Clock;

use super::error::{Error, Result};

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
    let output = command.output().map_err(|source| Error::Run {
        program: name_of(command),
        source,
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    Err(Error::Failed {
        command: line_of(command),
        status: output.status,
        said: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

/// Runs the command with a file as its standard input.
pub(crate) fn run_with_file(command: &mut Command, file: &Path) -> Result<String> {
    let input = std::fs::File::open(file).map_err(super::error::at(file))?;
    run(command.stdin(input))
}

/// Runs `ip` from iproute2 with these space-separated arguments.
pub(crate) fn ip(words: &str) -> Result<String> {
    run(&mut command("ip", words.split_whitespace()))
}

/// Prints a progress message to stderr.
pub(crate) fn tell(text: &str) {
    // Writing fails if the terminal was closed.
    drop(writeln!(std::io::stderr().lock(), "{text}"));
}

fn name_of(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

fn line_of(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(OsStr::to_string_lossy).collect();
    words.join(" ")
}

/// Polls `condition` every 20 ms until it returns `true`, and fails after `seconds`.
pub(crate) fn until(what: &str, seconds: u64, mut is_so: impl FnMut() -> bool) -> Result<()> {
    let clock = Clock::system();
    let start = clock.now();

    while !is_so() {
        if clock.now().saturating_since(start) > Duration::from_secs(seconds) {
            return Err(Error::Late {
                what: what.to_owned(),
                seconds,
                hint: String::new(),
            });
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
