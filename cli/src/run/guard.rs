//! The guard: a process that kills the command's group when the wrapper cannot.
//!
//! Its standard input is a connection to the wrapper, on which it receives the instant to kill at. It also kills when
//! that connection ends. It is in a group of its own, so that signals to the job or to the command miss it.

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
    clock::{self, NAP},
    failure::Failure,
};

const NEVER: Instant = Instant::from_nanos(u64::MAX);
const TICK: Duration = Duration::from_millis(1);
/// How long the guard keeps the lease for killed processes. Zombies that no init reaps would keep it for ever.
const DYING: Duration = Duration::from_secs(1);

/// The wrapper's side. Dropping it ends the guard.
pub(super) struct Guard {
    /// `None` once it was reaped, because the id may be reused.
    process: Option<Pid>,
    connection: UnixStream,
    sent: Instant,
}

impl Guard {
    pub(super) fn start(group: Pid) -> io::Result<Self> {
        let (connection, theirs) = UnixStream::pair()?;
        connection.set_nonblocking(true)?;
        let process = helper::command(helper::GUARD, group)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Self {
            process: Some(Pid::from_child(&process)),
            connection,
            sent: NEVER,
        })
    }

    /// Sets when the group is killed.
    pub(super) fn kill_at(&mut self, instant: Option<Instant>) {
        let instant = instant.unwrap_or(NEVER);
        if instant != std::mem::replace(&mut self.sent, instant) {
            // An error means that the guard is dead or stopped. The wrapper enforces the deadline too.
            let _ = self.connection.write(&instant.as_nanos().to_ne_bytes());
        }
    }

    pub(super) fn has_killed(&mut self) -> bool {
        matches!(self.connection.read(&mut [0]), Ok(1))
    }

    /// Notes that a child of the wrapper was reaped.
    pub(super) fn reaped(&mut self, child: Pid) {
        self.process.take_if(|process| *process == child);
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(process) = self.process {
            // Neither call fails for a child that was not reaped.
            let _ = kill_process(process, Signal::KILL);
            let _ = waitpid(Some(process), WaitOptions::empty());
        }
    }
}

/// The helper that is the guard.
pub(super) fn guard(group: Pid) -> Result<u8, Failure> {
    let mut wrapper = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut kill_at = NEVER;
    loop {
        // The clock is read first, so that a later instant that has arrived by then is not missed.
        let left = clock::until(kill_at);
        wrapper.set_read_timeout(Some(left.clamp(TICK, NAP)))?;
        let mut nanos = [0; 8];
        let read = wrapper.read_exact(&mut nanos).map_err(|error| error.kind());
        if group::has_ended(group) {
            // Its id may be reused from now on.
            return Ok(0);
        }
        match read {
            Ok(()) => kill_at = Instant::from_nanos(u64::from_ne_bytes(nanos)),
            Err(ErrorKind::WouldBlock) if !left.is_zero() => {}
            Err(_) => break,
        }
    }
    // The wrapper finds this byte when it sees the group's end. An error means that it has died.
    let _ = wrapper.write(&[0]);
    group::signal(group, Signal::KILL);
    let end = clock::now().saturating_add(DYING);
    while !group::has_ended(group) && clock::now() < end {
        thread::sleep(TICK);
    }
    Ok(0)
}
