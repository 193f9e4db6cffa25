//! Failures, and their exit codes. The numbers are those of `sysexits.h` and of the shell.

use std::{io, time::Duration};

use crate::duration;

pub(crate) const USAGE: u8 = 64;

/// A reason why the program ends without the command's exit code.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The same call fails again.
    #[error("{0}")]
    Usage(String),
    /// The sidecar or its backend cannot serve the call now.
    #[error("{0}")]
    Unavailable(String),
    #[error("{detail}")]
    Busy {
        detail: String,
        /// When the key is free, if its holder seems dead.
        free_in: Option<Duration>,
    },
    /// The key of `--once` has a mark.
    #[error("already done {} ago, by the run with the token {token}", duration::format(*.ago))]
    Done { token: u64, ago: Duration },
    #[error("lost the lock: {0}")]
    Lost(String),
    #[error("the command succeeded, but was not marked as done, and may run again: {0}")]
    Unmarked(String),
    #[error("cannot run {program}: {source}")]
    Exec { program: String, source: io::Error },
    #[error("a system call failed: {0}")]
    System(#[from] io::Error),
    /// A signal arrived before the command started.
    #[error("stopped waiting because of signal {0}")]
    Signal(i32),
}

impl Failure {
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Done { .. } => 0,
            Self::Usage(_) => USAGE,
            Self::Unavailable(_) => 69,
            Self::Busy { .. } => 75,
            Self::Lost(_) | Self::Unmarked(_) => 76,
            Self::Exec { source, .. } if source.kind() == io::ErrorKind::NotFound => 127,
            Self::Exec { .. } | Self::System(_) => 126,
            Self::Signal(signal) => code_of_signal(*signal),
        }
    }
}

impl From<rustix::io::Errno> for Failure {
    fn from(error: rustix::io::Errno) -> Self {
        Self::System(error.into())
    }
}

/// The exit code that a shell shows for a process that a signal ended.
pub(crate) fn code_of_signal(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
