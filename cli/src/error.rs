//! The program's errors and their exit codes, which follow `sysexits.h` and the shell's
//! conventions.

use std::{io, time::Duration};

use pawl_api::Problem;
use pawl_lock::invisible::{self, StrayCharacter};

use crate::{duration, text::printable};

/// `EXIT_FAILURE` in `stdlib.h`.
pub(crate) const EXIT_FAILURE: u8 = 1;
/// `EX_USAGE` in `sysexits.h`.
pub(crate) const EXIT_USAGE: u8 = 64;
/// `EX_UNAVAILABLE` in `sysexits.h`.
pub(crate) const EXIT_UNAVAILABLE: u8 = 69;
/// `EX_TEMPFAIL` in `sysexits.h`.
const EXIT_BUSY: u8 = 75;
/// `EX_PROTOCOL` in `sysexits.h`.
const EXIT_LOST: u8 = 76;
/// The code of `timeout` for a command that has reached its time limit.
const EXIT_TIMED_OUT: u8 = 124;
/// A shell's code for a command that cannot be executed.
const EXIT_CANNOT_EXECUTE: u8 = 126;
/// A shell's code for a command that is not found.
const EXIT_NOT_FOUND: u8 = 127;

/// Why the program exits with a code of its own, instead of the command's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// The arguments or the request are invalid, so retrying would not help.
    #[error("{0}")]
    Usage(String),
    /// The sidecar does not have the selected policy. `has_others` says whether it has any.
    #[error("{detail}; {}", unknown_policy_advice(*has_others))]
    UnknownPolicy { detail: String, has_others: bool },
    /// The sidecar knows the policy, but grants nothing while that moves.
    #[error("{0}")]
    PolicyMoving(String),
    /// The sidecar or its backend cannot serve the request right now.
    #[error("{0}")]
    Unavailable(String),
    /// The backend is unavailable until somebody corrects a login, a certificate or a setting.
    #[error("{0}")]
    Misconfigured(String),
    /// The backend grants nothing for a while, because it may have lost locks.
    #[error("{detail}")]
    Recovering { detail: String, remaining: Duration },
    /// Someone else holds the key, or held it a moment ago and has asked for `minHold`.
    #[error("{0}")]
    Held(String),
    /// The key is busy for another reason, so it may be that nobody is doing the work.
    #[error("{0}")]
    Blocked(String),
    /// The occurrence has already succeeded. Holds the description of that success.
    #[error("already done: {0}")]
    AlreadyDone(String),
    #[error("lost the lock: {0}")]
    Lost(String),
    /// A loss as `pawl run` reports it, with the key.
    #[error("lost the lock on {key}: {cause}")]
    LostKey { key: String, cause: String },
    /// The lease of `pawl acquire` is over, for the given reason.
    #[error("{0}")]
    LeaseEnded(String),
    /// No lease was broken, no mark was forgotten, or the plugin did not reach every pod.
    #[error("{0}")]
    Failed(String),
    /// The sidecar has broken no lease. Holds its problem document.
    #[error("{}", printable(&.0.detail))]
    NotBroken(Box<Problem<'static>>),
    #[error("the command succeeded, but was not marked as done, and may run again: {0}")]
    NotMarked(String),
    #[error("stopped the command to stay within --max-hold {}", duration::format(*.0))]
    MaxHold(Duration),
    #[error("stopped the command for `pawl release --stop`")]
    StoppedByRelease,
    /// The requested `maxHold` exceeds the policy's, which is the given one.
    #[error("the policy's lease.maxHold is only {}", duration::format(*.0))]
    AbovePolicyMaxHold(Duration),
    #[error("cannot run {}: {source}", describe_program(program))]
    Exec { program: String, source: io::Error },
    #[error("a system call failed: {0}")]
    System(#[from] io::Error),
    /// A signal arrived before the command started.
    #[error("stopped waiting because of signal {0}")]
    Signal(i32),
}

/// Names a program, and the invisible character that a script saved on Windows adds to it.
fn describe_program(name: &str) -> String {
    match StrayCharacter::find(name) {
        Some(stray) => format!("{}, which {stray}", invisible::trim(name)),
        None => name.to_owned(),
    }
}

const fn unknown_policy_advice(has_others: bool) -> &'static str {
    if has_others {
        "check --policy (PAWL_POLICY)"
    } else {
        "the policy may be moving, deleted or not yet created"
    }
}

impl CliError {
    /// Converts a problem document that reports an outage.
    pub(crate) fn from_outage(problem: &Problem<'_>) -> Self {
        let detail = printable(&problem.detail);
        match (&*problem.code, problem.reason.as_deref()) {
            ("backend_config" | "backend_tls" | "backend_unsafe", _) => Self::Misconfigured(detail),
            ("policy_not_ready", Some("HeldBack" | "Draining")) => Self::PolicyMoving(detail),
            _ => Self::Unavailable(detail),
        }
    }

    /// Adds the key to a loss.
    pub(crate) fn with_key(self, key: &str) -> Self {
        match self {
            Self::Lost(cause) => Self::LostKey {
                key: key.into(),
                cause,
            },
            other => other,
        }
    }

    /// Returns whether the sidecar or its backend cannot serve requests, so that a retry may help.
    pub(crate) const fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_) | Self::Misconfigured(_) | Self::PolicyMoving(_)
        )
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::AlreadyDone(_) => 0,
            Self::Usage(_) | Self::UnknownPolicy { .. } | Self::AbovePolicyMaxHold(_) => EXIT_USAGE,
            Self::Unavailable(_)
            | Self::Misconfigured(_)
            | Self::PolicyMoving(_)
            | Self::Recovering { .. } => EXIT_UNAVAILABLE,
            Self::Held(_) | Self::Blocked(_) => EXIT_BUSY,
            Self::Lost(_) | Self::LostKey { .. } | Self::LeaseEnded(_) | Self::NotMarked(_) => {
                EXIT_LOST
            }
            Self::Failed(_) | Self::NotBroken(_) => EXIT_FAILURE,
            Self::MaxHold(_) | Self::StoppedByRelease => EXIT_TIMED_OUT,
            Self::Exec { source, .. } if source.kind() == io::ErrorKind::NotFound => EXIT_NOT_FOUND,
            Self::Exec { .. } | Self::System(_) => EXIT_CANNOT_EXECUTE,
            Self::Signal(signal) => signal_exit_code(*signal),
        }
    }
}

impl From<rustix::io::Errno> for CliError {
    fn from(error: rustix::io::Errno) -> Self {
        Self::System(error.into())
    }
}

/// Returns the exit code that a shell reports for a process that was killed by `signal`.
pub(crate) fn signal_exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
