//! Runs `src/bin/postgres-holder.rs` and parses its output.

use std::{thread, time::Duration};

use pawl_lock::Instant;
use rustix::process::Signal;
use tempfile::TempDir;

use super::{Process, Program, postgres::boot_clock};

/// How long to wait for an expected line of output.
const PATIENCE: Duration = Duration::from_secs(20);

/// A running `postgres-holder`, which acquires one key and keeps renewing it.
pub struct Holder {
    process: Process,
    _folder: TempDir,
}

/// The state of a hold, as the holder last reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Belief {
    /// The fencing token of the grant.
    pub token: u64,
    /// The deadline after the latest grant or renewal.
    pub deadline: Instant,
}

impl Holder {
    /// Starts a holder and waits until it holds the key.
    ///
    /// # Panics
    /// If the holder does not acquire the key in time.
    pub fn start<'a>(program: Program, arguments: impl IntoIterator<Item = &'a str>) -> Self {
        let folder = tempfile::tempdir().expect("the directory can be created");
        let log = folder.path().join("log");
        let holder = Self {
            process: Process::start(program, arguments, &[], None, &log),
            _folder: folder,
        };

        holder.until(|| holder.said().iter().any(|line| line.starts_with("granted")));
        holder
    }

    /// Returns the last state that the holder reported.
    ///
    /// # Panics
    /// If the output is invalid.
    pub fn belief(&self) -> Belief {
        let said = self.said();
        let number = |line: &String, index: usize| {
            let word = line
                .split_whitespace()
                .nth(index)
                .expect("the line has enough fields");
            word.parse::<u64>().expect("a valid number")
        };

        let granted = said.iter().find(|line| line.starts_with("granted"));
        let token = number(granted.expect("the key was granted"), 1);

        let last = said
            .iter()
            .rfind(|line| line.starts_with("granted") || line.starts_with("renewed"));
        let last = last.expect("the key was granted");
        let index = if last.starts_with("granted") { 2 } else { 1 };

        Belief {
            token,
            deadline: Instant::from_nanos(number(last, index)),
        }
    }

    /// The number of successful renewals so far.
    pub fn renewals(&self) -> usize {
        self.said()
            .iter()
            .filter(|line| line.starts_with("renewed"))
            .count()
    }

    /// Waits until the holder reports that it lost the key, and returns the reason and the time.
    ///
    /// # Panics
    /// If the holder does not report a loss in time.
    pub fn lost(&self) -> (String, Instant) {
        self.until(|| self.loss().is_some());
        self.loss().expect("the loss was just reported")
    }

    /// Returns the reason and the time of the loss, if the holder has reported one.
    pub fn loss(&self) -> Option<(String, Instant)> {
        let said = self.said();
        let line = said.iter().find_map(|line| line.strip_prefix("lost "))?;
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

    fn said(&self) -> Vec<String> {
        let text = self.process.log();
        // The last line may be incomplete.
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        whole.lines().map(str::to_owned).collect()
    }

    fn until(&self, is_so: impl Fn() -> bool) {
        let start = boot_clock();
        while !is_so() {
            assert!(
                boot_clock().saturating_since(start) < PATIENCE,
                "timed out; the holder's output is {:?}",
                self.said()
            );
            thread::sleep(Duration::from_millis(2));
        }
    }
}
