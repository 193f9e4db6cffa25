//! The helper processes of `pawl run`.
//!
//! The wrapper starts them by re-executing its own binary as `pawl ROLE PID …`, because running
//! code between `fork` and `exec` would require `unsafe`.

use std::{env, ffi::OsString, os::unix::process::CommandExt, path::PathBuf, process::Command};

use rustix::process::Pid;

use super::{group, guard, terminal};
use crate::error::CliError;

pub(super) const EXEC_ROLE: &str = "__exec";
pub(super) const GUARD_ROLE: &str = "__guard";
pub(super) const FOREGROUND_ROLE: &str = "__foreground";

/// Runs the helper that the arguments select, and returns its exit code. Returns `None` if this is
/// not a helper invocation.
pub(crate) fn try_run(mut args: impl Iterator<Item = OsString>) -> Option<Result<u8, CliError>> {
    let role = args.next()?;
    let raw_pid: u32 = args.next()?.to_str()?.parse().ok()?;
    let pid = Pid::from_raw(raw_pid.try_into().ok()?)?;

    match role.to_str()? {
        EXEC_ROLE => Some(group::exec_command(pid, args)),
        GUARD_ROLE => Some(guard::run_guard(pid)),
        FOREGROUND_ROLE => Some(terminal::move_to_foreground(pid)),
        _ => None,
    }
}

/// Builds the command for a helper, which becomes the leader of a new process group.
pub(super) fn command(role: &str, pid: Pid) -> Command {
    // This link still works if the binary was replaced while the wrapper was waiting.
    let self_exe = PathBuf::from("/proc/self/exe");
    let mut command = Command::new(if self_exe.exists() {
        self_exe
    } else {
        current_binary()
    });

    command
        .arg0("pawl")
        .arg(role)
        .arg(pid.as_raw_nonzero().to_string());
    command.process_group(0);
    command
}

/// Returns the path of this program's binary.
pub(super) fn current_binary() -> PathBuf {
    env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into())
}
