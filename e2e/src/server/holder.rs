//! Runs `src/bin/postgres-holder.rs` and parses its output.

use std::time::Duration;

use pawl_fixtures::wait::wait_for;
use pawl_lock::Instant;
use rustix::process::Signal;
use tempfile::TempDir;

use super::{ChildProcess, ProgramSpec};

/// A running `postgres-holder`, which acquires one key and keeps renewing it.
pub struct HolderProcess {
    process: ChildProcess,
    _dir: TempDir,
}

/// The state of a hold, as the holder last reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldReport {
    /// The fencing token of the grant.
    pub token: u64,
    /// The deadline after the latest grant or renewal.
    pub deadline: Instant,
}

impl HolderProcess {
    /// Starts a holder and waits until it holds the key.
    ///
    /// # Panics
    /// If the holder does not acquire the key in time.
    pub fn start<'a>(program: ProgramSpec, arguments: impl IntoIterator<Item = &'a str>) -> Self {
        let dir = tempfile::tempdir().expect("the directory can be created");
        let log = dir.path().join("log");
        let holder = Self {
            process: ChildProcess::start(program, arguments, &[], None, &log),
            _dir: dir,
        };

        holder.wait_for_line("granted");
        holder
    }

    /// Returns the last state that the holder reported.
    ///
    /// # Panics
    /// If the output is invalid.
    pub fn last_report(&self) -> HoldReport {
        let lines = self.output_lines();
        let parse_field = |line: &String, index: usize| {
            let field = line
                .split_whitespace()
                .nth(index)
                .expect("the line has enough fields");
            field.parse::<u64>().expect("a valid number")
        };

        // The lines are `granted TOKEN DEADLINE` and `renewed DEADLINE`.
        let granted = lines.iter().find(|line| line.starts_with("granted"));
        let token = parse_field(granted.expect("the key was granted"), 1);

        let last = lines
            .iter()
            .rfind(|line| line.starts_with("granted") || line.starts_with("renewed"));
        let last = last.expect("the key was granted");
        let deadline_index = if last.starts_with("granted") { 2 } else { 1 };

        HoldReport {
            token,
            deadline: Instant::from_nanos(parse_field(last, deadline_index)),
        }
    }

    /// The number of successful renewals so far.
    pub fn renewal_count(&self) -> usize {
        self.output_lines()
            .iter()
            .filter(|line| line.starts_with("renewed"))
            .count()
    }

    /// Waits until the holder reports that it lost the key, and returns the reason and the time.
    ///
    /// # Panics
    /// If the holder does not report a loss in time.
    pub fn wait_for_loss(&self) -> (String, Instant) {
        self.wait_for_line("lost ");
        self.loss().expect("the loss was just reported")
    }

    /// Returns the reason and the time of the loss, if the holder has reported one.
    pub fn loss(&self) -> Option<(String, Instant)> {
        let lines = self.output_lines();
        let line = lines.iter().find_map(|line| line.strip_prefix("lost "))?;
        let (reason, at) = line.split_once(' ')?;
        Some((reason.to_owned(), Instant::from_nanos(at.parse().ok()?)))
    }

    /// Pauses the process (SIGSTOP).
    pub fn pause(&self) {
        self.process.signal(Signal::STOP);
    }

    /// Resumes the process (SIGCONT).
    pub fn resume(&self) {
        self.process.signal(Signal::CONT);
    }

    /// Kills the process (SIGKILL).
    pub fn kill(&self) {
        self.process.kill();
    }

    fn output_lines(&self) -> Vec<String> {
        let text = self.process.log();
        // The last line may be incomplete.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        complete.lines().map(str::to_owned).collect()
    }

    /// Waits for a line of output that starts with `prefix`.
    fn wait_for_line(&self, prefix: &str) {
        wait_for(prefix)
            .every(Duration::from_millis(2))
            .block_until_ok(|| {
                let lines = self.output_lines();
                lines
                    .iter()
                    .any(|line| line.starts_with(prefix))
                    .ok_or(lines)
            });
    }
}
