//! The guard, a process that kills the command's group if the wrapper cannot.
//!
//! Its standard input is a socket over which the wrapper sends the instant at which to kill the
//! group. It also kills the group if that socket closes. The guard runs in its own process group,
//! so that signals to the job or to the command do not reach it.

use std::{
    io::{self, ErrorKind, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    process::Stdio,
    thread,
    time::Duration,
};

use pawl_lock::Instant;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use super::{group, helper};
use crate::{
    clock::{self, POLL_INTERVAL},
    error::CliError,
};

const NEVER: Instant = Instant::from_nanos(u64::MAX);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long the guard keeps the lease while it waits for killed processes to exit. Without a limit,
/// zombies that no init process reaps would keep the lease forever.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The wrapper's handle to the guard. Dropping it kills the guard.
pub(super) struct GuardHandle {
    /// `None` once the guard has been reaped, because its process id may then be reused.
    process: Option<Pid>,
    connection: UnixStream,
    /// The kill time that was last sent to the guard.
    last_sent: Instant,
}

impl GuardHandle {
    pub(super) fn start(group: Pid) -> io::Result<Self> {
        let (connection, guard_end) = UnixStream::pair()?;
        connection.set_nonblocking(true)?;

        let process = helper::command(helper::GUARD_ROLE, group)
            .stdin(OwnedFd::from(guard_end))
            .stdout(Stdio::null())
            .spawn()?;

        Ok(Self {
            process: Some(Pid::from_child(&process)),
            connection,
            last_sent: NEVER,
        })
    }

    /// Tells the guard when to kill the group. `None` cancels the kill.
    pub(super) fn set_kill_time(&mut self, instant: Option<Instant>) {
        let instant = instant.unwrap_or(NEVER);
        if instant != std::mem::replace(&mut self.last_sent, instant) {
            // An error means that the guard is dead or stopped. The wrapper still enforces the
            // deadline itself.
            let _ = self.connection.write(&instant.as_nanos().to_ne_bytes());
        }
    }

    /// Returns whether the guard has reported that it killed the group.
    pub(super) fn has_killed(&mut self) -> bool {
        matches!(self.connection.read(&mut [0]), Ok(1))
    }

    /// Records that a child of the wrapper was reaped, in case it was the guard.
    pub(super) fn record_reaped(&mut self, child: Pid) {
        self.process.take_if(|process| *process == child);
    }
}

impl Drop for GuardHandle {
    fn drop(&mut self) {
        if let Some(process) = self.process {
            // Neither call can fail for a child that has not been reaped.
            let _ = kill_process(process, Signal::KILL);
            let _ = waitpid(Some(process), WaitOptions::empty());
        }
    }
}

/// The entry point of the guard process.
pub(super) fn run_guard(group: Pid) -> Result<u8, CliError> {
    let mut wrapper = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut kill_at = NEVER;

    loop {
        // Read the clock before the socket, so that a later kill time that has already arrived is
        // never missed.
        let remaining = clock::time_until(kill_at);
        wrapper.set_read_timeout(Some(remaining.clamp(MIN_POLL_INTERVAL, POLL_INTERVAL)))?;
        let mut nanos = [0; 8];
        let read = wrapper.read_exact(&mut nanos).map_err(|error| error.kind());

        if group::has_exited(group) {
            // The group's id may be reused from now on, so it must not be signalled.
            return Ok(0);
        }

        match read {
            Ok(()) => kill_at = Instant::from_nanos(u64::from_ne_bytes(nanos)),
            // The read timed out, and the kill time has not been reached.
            Err(ErrorKind::WouldBlock) if !remaining.is_zero() => {}
            // The kill time has been reached, or the wrapper has died.
            Err(_) => break,
        }
    }

    // Report the kill to the wrapper with one byte. Do that first, so that the byte is there when
    // the wrapper sees the group exit. An error means that the wrapper has died.
    let _ = wrapper.write(&[0]);
    group::signal_group(group, Signal::KILL);

    let give_up_at = clock::now().saturating_add(EXIT_TIMEOUT);
    while !group::has_exited(group) && clock::now() < give_up_at {
        thread::sleep(MIN_POLL_INTERVAL);
    }
    Ok(0)
}
