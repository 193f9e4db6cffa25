//! The helper processes of `pawl run`.
//!
//! The wrapper starts them by re-executing its own binary as `pawl ROLE PID …`, because running
//! code between `fork` and `exec` would require `unsafe`.

use std::{env, ffi::OsString, os::unix::process::CommandExt, path::PathBuf, process::Command};

use rustix::process::Pid;

use super::{group, guard, terminal};
use crate::failure::Failure;

pub(super) const EXEC: &str = "__exec";
pub(super) const GUARD: &str = "__guard";
pub(super) const FOREGROUND: &str = "__foreground";

/// Runs the helper that the arguments select, and returns its exit code. Returns `None` if this is
/// not a helper invocation.
pub(crate) fn main(mut args: impl Iterator<Item = OsString>) -> Option<Result<u8, Failure>> {
    let role = args.next()?;
    let raw_pid: u32 = args.next()?.to_str()?.parse().ok()?;
    let pid = Pid::from_raw(raw_pid.try_into().ok()?)?;

    match role.to_str()? {
        EXEC => Some(group::exec(pid, args)),
        GUARD => Some(guard::guard(pid)),
        FOREGROUND => Some(terminal::foreground(pid)),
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
        program()
    });

    command
        .arg0("pawl")
        .arg(role)
        .arg(pid.as_raw_nonzero().to_string());
    command.process_group(0);
    command
}

/// Returns the path of this program's binary.
pub(super) fn program() -> PathBuf {
    env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into())
}
