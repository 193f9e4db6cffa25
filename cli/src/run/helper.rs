//! The helper processes of `pawl run`.
//!
//! They are started by re-executing this binary as `pawl ROLE PARENT_PID`, because running code
//! between `fork` and `exec` would require `unsafe`. A helper's standard input is a socket to its
//! parent.

use std::{
    ffi::OsString,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::process::CommandExt,
    },
    process::{Child, Command},
};

use rustix::process::{Pid, getpid};

use super::{command, guard, platform, steps, witness};
use crate::error::CliError;

pub(super) const EXEC_ROLE: &str = "__exec";
pub(super) const GUARD_ROLE: &str = "__guard";
pub(super) const HOLDER_ROLE: &str = "__holder";
pub(super) const WITNESS_ROLE: &str = "__witness";

/// Runs the helper that the arguments select, and returns its exit code. Returns `None` if this is
/// not a helper invocation.
pub(crate) fn try_run(mut args: impl Iterator<Item = OsString>) -> Option<Result<u8, CliError>> {
    let role = args.next()?;
    let raw_pid: u32 = args.next()?.to_str()?.parse().ok()?;
    let parent = Pid::from_raw(raw_pid.try_into().ok()?)?;

    let result = match role.to_str()? {
        EXEC_ROLE => command::exec_command(parent),
        GUARD_ROLE => guard::run_guard(parent),
        HOLDER_ROLE => return Some(steps::run_holder(args)),
        WITNESS_ROLE => witness::run_witness(),
        _ => return None,
    };
    Some(result.map(|()| 0))
}

/// Builds the command for a helper, which gets `socket` as its standard input.
pub(super) fn command(role: &str, socket: impl Into<OwnedFd>) -> Command {
    let mut command = Command::new(platform::own_binary());
    command
        .arg0("pawl")
        .args([role, &getpid().as_raw_pid().to_string()])
        .stdin(socket.into());
    command
}

/// Returns the socket that connects this helper to its parent.
pub(super) fn parent_socket<T: From<OwnedFd>>() -> io::Result<T> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Kills and reaps a helper, unless it has been reaped already. Its id may then have been reused.
pub(super) fn kill(helper: &mut Child) {
    if matches!(helper.try_wait(), Ok(None)) {
        // Neither call can fail for a child that has not been reaped.
        let _ = helper.kill();
        let _ = helper.wait();
    }
}
