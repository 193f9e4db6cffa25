//! The command's process group.

use std::{ffi::OsString, os::unix::process::CommandExt, process::Command};

use rustix::{
    io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd},
    process::{
        Pid, Signal, WaitOptions, getpid, getppid, kill_process, kill_process_group,
        test_kill_process_group, wait,
    },
};

use super::{guard::GuardHandle, helper};
use crate::{
    error::{CliError, signal_exit_code},
    sidecar::Socket,
};

/// The lowest file descriptor to use for the inherited socket. Shell scripts use the lower ones for
/// redirections, which would close it.
const MIN_INHERITED_FD: i32 = 10;

/// The process group of the command and its descendants. Dropping it kills any that remain.
pub(super) struct ProcessGroup {
    pub(super) id: Pid,
    pub(super) guard: GuardHandle,
    /// The exit code of the command, which is the group's leader, once it has exited.
    leader_exit_code: Option<u8>,
}

impl ProcessGroup {
    /// Starts the command's process, which stops itself before `exec`, and then the guard. Both
    /// inherit `socket`, the connection that holds the lease.
    ///
    /// This must be called from the main thread, because the parent-death signal is sent when the
    /// spawning *thread* exits.
    pub(super) fn start(
        command: &[OsString],
        env_vars: impl IntoIterator<Item = (&'static str, String)>,
        socket: &Socket,
    ) -> Result<Self, CliError> {
        // Adopt orphaned descendants. Otherwise an init process that does not reap them would keep
        // the group alive.
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;

        let inherited = fcntl_dupfd_cloexec(socket, MIN_INHERITED_FD)?;
        fcntl_setfd(&inherited, FdFlags::empty())?;

        let mut leader = helper::command(helper::EXEC_ROLE, getpid());
        let id = Pid::from_child(&leader.args(command).envs(env_vars).spawn()?);
        let guard = GuardHandle::start(id).inspect_err(|_| signal_group(id, Signal::KILL))?;

        Ok(Self {
            id,
            guard,
            leader_exit_code: None,
        })
    }

    pub(super) fn signal(&self, signal: Signal) {
        signal_group(self.id, signal);
    }

    /// Reaps all children that have exited. If the command has been stopped, returns the signal
    /// that stopped it.
    pub(super) fn reap(&mut self) -> Option<Signal> {
        let mut stop_signal = None;
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            if child == self.id && self.leader_exit_code.is_none() {
                stop_signal = status.stopping_signal().and_then(Signal::from_named_raw);
                let exit_code = status.exit_status().and_then(|code| code.try_into().ok());
                self.leader_exit_code =
                    exit_code.or(status.terminating_signal().map(signal_exit_code));
            } else if !status.stopped() {
                self.guard.record_reaped(child);
            }
        }
        stop_signal
    }

    /// Returns the command's exit code, but only once every process in the group has exited.
    pub(super) fn exit_code(&self) -> Option<u8> {
        self.leader_exit_code.filter(|_| has_exited(self.id))
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if self.exit_code().is_none() {
            self.signal(Signal::KILL);
        }
    }
}

pub(super) fn signal_group(group: Pid, signal: Signal) {
    // An error means that the group no longer exists, or that its processes belong to another user.
    let _ = kill_process_group(group, signal);
}

pub(super) fn has_exited(group: Pid) -> bool {
    test_kill_process_group(group) == Err(Errno::SRCH)
}

/// The entry point of the helper that becomes the command. It only returns if it fails.
pub(super) fn exec_command(
    wrapper: Pid,
    mut argv: impl Iterator<Item = OsString>,
) -> Result<u8, CliError> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // The parent-death signal is not sent if the wrapper had already died.
    if getppid() != Some(wrapper) {
        return Err(CliError::Lost(
            "pawl ended before the command started".into(),
        ));
    }

    // The wrapper continues this process once the guard knows the deadline.
    kill_process(getpid(), Signal::STOP)?;

    let program = argv.next().unwrap_or_default();
    let source = Command::new(&program).args(argv).exec();
    let program = program.display().to_string();
    Err(CliError::Exec { program, source })
}
