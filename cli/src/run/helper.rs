//! The processes that `pawl run` starts from its own program, as `pawl ROLE PID …`. Code between `fork` and `exec` would be
//! unsafe.

use std::{env, ffi::OsString, os::unix::process::CommandExt, path::PathBuf, process::Command};

use rustix::process::Pid;

use super::{group, guard, terminal};
use crate::failure::Failure;

pub(super) const EXEC: &str = "__exec";
pub(super) const GUARD: &str = "__guard";
pub(super) const FOREGROUND: &str = "__foreground";

/// Runs the helper that the arguments name, and returns its exit code; `None` if they name none.
pub(crate) fn main(mut args: impl Iterator<Item = OsString>) -> Option<Result<u8, Failure>> {
    let role = args.next()?;
    let id: u32 = args.next()?.to_str()?.parse().ok()?;
    let id = Pid::from_raw(id.try_into().ok()?)?;
    match role.to_str()? {
        EXEC => Some(group::exec(id, args)),
        GUARD => Some(guard::guard(id)),
        FOREGROUND => Some(terminal::foreground(id)),
        _ => None,
    }
}

/// A helper that leads a new process group.
pub(super) fn command(role: &str, id: Pid) -> Command {
    // This link works even if the program's file was replaced while the wrapper waited.
    let link = PathBuf::from("/proc/self/exe");
    let mut command = Command::new(if link.exists() { link } else { program() });
    command
        .arg0("pawl")
        .arg(role)
        .arg(id.as_raw_nonzero().to_string());
    command.process_group(0);
    command
}

/// The file of this program.
pub(super) fn program() -> PathBuf {
    env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into())
}
