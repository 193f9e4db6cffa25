//! The command's process group.

use std::{ffi::OsString, os::unix::process::CommandExt, process::Command};

use rustix::{
    io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd},
    process::{
        Pid, Signal, WaitOptions, getpid, getppid, kill_process, kill_process_group,
        test_kill_process_group, wait,
    },
};

use super::{guard::Guard, helper};
use crate::{
    failure::{Failure, code_of_signal},
    sidecar::Socket,
};

/// The lowest descriptor for the inherited socket. Shell scripts use those below it, and would close it.
const FIRST_DESCRIPTOR: i32 = 10;

/// Dropping it kills the processes that are left.
pub(super) struct Group {
    pub(super) id: Pid,
    pub(super) guard: Guard,
    /// The exit code of the command, which leads the group.
    code: Option<u8>,
}

impl Group {
    /// Starts the guard, and the command's process, which stops itself before `exec`. Both inherit `socket`.
    ///
    /// The main thread must call this, because the signal for a parent's death follows the thread.
    pub(super) fn start(
        command: &[OsString],
        variables: impl IntoIterator<Item = (&'static str, String)>,
        socket: &Socket,
    ) -> Result<Self, Failure> {
        // Orphans become children of the wrapper. Otherwise an init that does not reap them would keep the group alive.
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let inherited = fcntl_dupfd_cloexec(socket, FIRST_DESCRIPTOR)?;
        fcntl_setfd(&inherited, FdFlags::empty())?;
        let mut leader = helper::command(helper::EXEC, getpid());
        let id = Pid::from_child(&leader.args(command).envs(variables).spawn()?);
        let guard = Guard::start(id).inspect_err(|_| signal(id, Signal::KILL))?;
        Ok(Self {
            id,
            guard,
            code: None,
        })
    }

    pub(super) fn signal(&self, which: Signal) {
        signal(self.id, which);
    }

    /// Reaps all children that have ended. Returns the signal that has stopped the command, if one has.
    pub(super) fn reap(&mut self) -> Option<Signal> {
        let mut stop = None;
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            if child == self.id && self.code.is_none() {
                stop = status.stopping_signal().and_then(Signal::from_named_raw);
                let own = status.exit_status().and_then(|code| code.try_into().ok());
                self.code = own.or(status.terminating_signal().map(code_of_signal));
            } else if !status.stopped() {
                self.guard.reaped(child);
            }
        }
        stop
    }

    /// The command's exit code, once all processes of the group have ended.
    pub(super) fn exit_code(&self) -> Option<u8> {
        self.code.filter(|_| has_ended(self.id))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if self.exit_code().is_none() {
            self.signal(Signal::KILL);
        }
    }
}

pub(super) fn signal(group: Pid, signal: Signal) {
    // An error means that the group has ended, or that its processes belong to another user.
    let _ = kill_process_group(group, signal);
}

pub(super) fn has_ended(group: Pid) -> bool {
    test_kill_process_group(group) == Err(Errno::SRCH)
}

/// The helper that becomes the command. It returns only on a failure.
pub(super) fn exec(wrapper: Pid, mut words: impl Iterator<Item = OsString>) -> Result<u8, Failure> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // The signal is not sent for a wrapper that died before.
    if getppid() != Some(wrapper) {
        return Err(Failure::Lost(
            "pawl ended before the command started".into(),
        ));
    }
    // The wrapper continues this process when the guard knows the deadline.
    kill_process(getpid(), Signal::STOP)?;
    let program = words.next().unwrap_or_default();
    let source = Command::new(&program).args(words).exec();
    let program = program.display().to_string();
    Err(Failure::Exec { program, source })
}
