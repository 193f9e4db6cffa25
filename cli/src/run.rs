//! `pawl run`, which runs a command under a lock.
//!
//! ```text
//! the caller's process group              a session of its own
//!
//!   wrapper ------------------------------> guard
//!    '-> witness                              |
//!   command <---------------------------------'
//!    '-> its descendants, in any group or session
//! ```
//!
//! * This process is the **wrapper**. It acquires the lease ([`wait`]), passes on signals, decides
//!   what happens when the command has exited, and releases the lease ([`supervise`]).
//! * The **command** stays in the caller's process group, so the terminal and job control treat it
//!   as they would without `pawl`.
//! * The **guard** is the command's parent, and adopts its orphans ([`descendants`]). It tracks the
//!   deadline ([`lease`]), and ends all of these processes before it ([`guard`]). Signals to the
//!   caller's group do not reach the guard, so it keeps working after Ctrl-Z or a KILL to the job.
//! * The **witness** tells the wrapper which signals were sent to the whole group, and have
//!   therefore reached the command already ([`witness`]).
//!
//! If the wrapper dies, the guard kills all descendants. If the guard dies, or is stopped until the
//! deadline, the wrapper does. Wrapper, guard and command share the socket of the lease's event
//! stream, so the lease outlasts each of them (invariant: The work stops before the lock moves).
//!
//! With `--backend`, the wrapper also starts a private sidecar, in a session of its own. The
//! pipe that keeps that sidecar alive goes wherever the socket of the lease goes.
//!
//! A lease can also span several commands, the [`steps`] of a script.
//!
//! What differs between systems is in `run/linux.rs` and `run/macos.rs`. On macOS the guard cannot
//! adopt orphans, and has to search for them (`run/lineage.rs`).
//!
//! Each process of a run has one thread. A signal handler has therefore run before the next system
//! call returns, and the process never acts on an event without knowing the signals before it.

use std::io;

use rustix::process::{Signal, getpid};
use signal_hook::low_level::emulate_default_handler;

#[cfg(target_os = "linux")]
use self::linux as platform;
#[cfg(target_os = "macos")]
use self::macos as platform;
pub(crate) use self::options::RunOptions;
use self::{
    command::CommandExit,
    signals::SignalQueue,
    wait::{Grant, LeaseWaiter, WaitLimit},
};
use crate::{
    error::CliError,
    print_stderr,
    sidecar::{RESPONSE_TIMEOUT, SidecarClient},
};

mod channel;
mod command;
mod descendants;
mod guard;
pub(crate) mod helper;
mod lease;
#[cfg(any(target_os = "macos", test))]
mod lineage;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
mod nesting;
mod occurrence;
mod options;
mod pipeline;
mod signals;
pub(crate) mod steps;
mod stream;
mod supervise;
mod time_limit;
mod wait;
mod witness;

/// Executes `pawl run`, and returns the exit code.
pub(crate) fn run(mut options: RunOptions) -> Result<u8, CliError> {
    options.resolve_occurrence()?;
    with_lease(&options, |sidecar, grant, signals| {
        supervise::supervise(&options, sidecar, grant, signals)
    })
}

/// Acquires the lease, lets `term` use and release it, and returns the exit code.
fn with_lease(
    options: &RunOptions,
    term: impl FnMut(&SidecarClient<'_>, Grant<'_>, &mut SignalQueue) -> Result<CommandExit, CliError>,
) -> Result<u8, CliError> {
    platform::check_process_list()?;
    let limit = WaitLimit::starting_now(options.lock.wait);
    let start_timeout = limit.clamp(RESPONSE_TIMEOUT);
    let sidecar = SidecarClient::for_locking(&options.sidecar, start_timeout)?;

    let result = acquire_and_run(options, &sidecar, limit, term);
    if result.as_ref().is_err_and(CliError::is_outage)
        && options.lock.wait.is_some()
        && let Some(private) = &sidecar.private
    {
        private.hurry();
    }
    // This waits for a private sidecar, which would not happen if the signal below came first.
    drop(sidecar);

    repeat_fatal_signal(&result)?;

    match result {
        Ok(exit) => Ok(exit.code()),
        // Only this refusal gets the code of `-E`. With any other, `-E 0` could make every replica
        // report success although none has run the command.
        Err(held @ CliError::Held(_)) => {
            // A caller that waits for an occurrence relies on its exit code to tell whether the
            // occurrence has succeeded (invariant: No silent failure).
            let awaits_result = options.occurrence.is_some() && !options.skips_if_held();
            if awaits_result {
                return Err(held);
            }

            options.report(&held);
            Ok(options.conflict_exit_code.unwrap_or(held.exit_code()))
        }
        Err(CliError::Blocked(detail)) if options.skips_if_held() => Err(CliError::Unavailable(
            format!("{detail}; the work may not be running anywhere, so try again"),
        )),
        Err(done @ CliError::AlreadyDone(_)) => {
            options.report(format_args!("{}: {done}", options.key.as_str()));
            Ok(done.exit_code())
        }
        Err(error) => Err(error),
    }
}

/// Dies by the signal that has ended the command or the wait. A calling script continues after
/// Ctrl-C unless its child was killed by SIGINT, and systemd takes the code 143 for a failure. PID
/// 1 cannot die that way.
fn repeat_fatal_signal(result: &Result<CommandExit, CliError>) -> io::Result<()> {
    if let Ok(CommandExit::Signal(signal)) | Err(CliError::Signal(signal)) = result
        && [Signal::INT, Signal::TERM, Signal::HUP]
            .map(Signal::as_raw)
            .contains(signal)
        && !getpid().is_init()
    {
        emulate_default_handler(*signal)?;
    }
    Ok(())
}

/// Acquires the lease and runs the command. Repeats that after a retryable error, or after a loss
/// with `--standby`, until the command exits on its own or an error is final.
///
/// Each period in which the command runs under one lease is called a *term*.
fn acquire_and_run(
    options: &RunOptions,
    sidecar: &SidecarClient<'_>,
    limit: WaitLimit,
    mut term: impl FnMut(
        &SidecarClient<'_>,
        Grant<'_>,
        &mut SignalQueue,
    ) -> Result<CommandExit, CliError>,
) -> Result<CommandExit, CliError> {
    let mut signals = SignalQueue::new()?;
    if options.standby {
        // These signals are meant for the leader's command, and must not stop a standby.
        signals.catch_job_control()?;
    }

    let mut waiter = LeaseWaiter::new(options, sidecar, limit);
    loop {
        let result = waiter
            .acquire(&mut signals)
            .and_then(|grant| term(sidecar, grant, &mut signals))
            .map_err(|error| error.with_key(options.key.as_str()));

        match result {
            Ok(exit) => return Ok(exit),
            Err(lost @ CliError::LostKey { .. })
                if options.standby && !options.is_interrupted_by(signals.seen) =>
            {
                print_stderr(format_args!("{lost}; waiting for the next term"));
                waiter.wait_before_next_term(&mut signals)?;
            }
            Err(error) if sidecar.has_lost_private_sidecar() => return Err(error),
            Err(error) => waiter.wait_before_retry(error, &mut signals)?,
        }
    }
}
