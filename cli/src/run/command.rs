//! Starts the command.
//!
//! Its process begins as a helper, which waits for permission before it calls `exec`. The guard can
//! thus create it in the caller's process group, and leave that group before any work starts.

use std::{
    env,
    ffi::{OsStr, OsString},
    io, iter,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::{
            ffi::{OsStrExt as _, OsStringExt as _},
            process::CommandExt,
        },
    },
    process::Command,
};

use rustix::{
    io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd},
    process::{Pid, Signal, WaitStatus, getppid},
};
use serde::{Deserialize, Serialize};

use super::{channel::Channel, helper, platform};
use crate::error::{CliError, signal_exit_code};

/// The lowest file descriptor to use for those that the command inherits. Shell scripts use the
/// lower ones for redirections, which would close them.
const MIN_INHERITED_FD: i32 = 10;

/// The prefix of the variables that carry the command's arguments to its process. It is followed by
/// the index of a chunk. Together, the chunks have `LENGTH:BYTES` for each argument.
const ARGUMENT_PREFIX: &str = "PAWL__ARGV_";
/// The size of a chunk. Linux limits a variable to 128 KiB.
const CHUNK_BYTES: usize = 64 * 1024;

/// Passes the command and its arguments through the guard's environment. If they were on its
/// command line, `pkill -9 -f` with the job's name would kill the guard along with the wrapper, and
/// nobody would end the job's other processes (invariant: The work stops before the lock moves).
pub(super) fn pass_arguments(guard: &mut Command, argv: Vec<OsString>) {
    let mut encoded = Vec::new();
    for argument in argv {
        encoded.extend(format!("{}:", argument.len()).bytes());
        encoded.extend(argument.into_vec());
    }

    for (index, chunk) in encoded.chunks(CHUNK_BYTES).enumerate() {
        guard.env(
            format!("{ARGUMENT_PREFIX}{index}"),
            OsStr::from_bytes(chunk),
        );
    }
}

/// Returns the names of the variables of [`pass_arguments`], and the arguments.
fn passed_arguments() -> (Vec<String>, Vec<OsString>) {
    let (names, chunks): (Vec<_>, Vec<_>) = (0..=u16::MAX)
        .map(|index| format!("{ARGUMENT_PREFIX}{index}"))
        .map_while(|name| env::var_os(&name).map(|chunk| (name, chunk.into_vec())))
        .unzip();

    let encoded = chunks.concat();
    let mut rest = &encoded[..];
    let arguments = iter::from_fn(|| {
        let colon = rest.iter().position(|byte| *byte == b':')?;
        let length = str::from_utf8(&rest[..colon]).ok()?.parse().ok()?;
        let argument;
        (argument, rest) = rest[colon + 1..].split_at_checked(length)?;
        Some(OsStr::from_bytes(argument).to_owned())
    });
    (names, arguments.collect())
}

/// How the command's own process ended.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CommandExit {
    Code(u8),
    Signal(i32),
}

impl CommandExit {
    pub(super) const SUCCESS: Self = Self::Code(0);

    /// Returns `None` if the process has only stopped or continued.
    pub(super) fn from_status(status: WaitStatus) -> Option<Self> {
        let code = status.exit_status().and_then(|code| code.try_into().ok());
        code.map(Self::Code)
            .or(status.terminating_signal().map(Self::Signal))
    }

    /// Returns the exit code that a shell would report.
    pub(super) fn code(self) -> u8 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => signal_exit_code(signal),
        }
    }
}

/// The permission to run the command, which the guard has not given yet.
pub(super) struct StartGate {
    channel: Channel,
    stdin: OwnedFd,
}

impl StartGate {
    /// Creates the command's process, and returns its id and its gate.
    pub(super) fn spawn(stdin: OwnedFd) -> io::Result<(Pid, Self)> {
        let (channel, helper_end) = Channel::pair()?;
        let mut helper = helper::command(helper::EXEC_ROLE, helper_end);
        let pid = Pid::from_child(&helper.spawn()?);

        Ok((pid, Self { channel, stdin }))
    }

    /// Lets the command run. It inherits the given file descriptors, which keep the lease alive.
    pub(super) fn open(self, inherited: &[BorrowedFd<'_>]) -> io::Result<()> {
        let fds = [&[self.stdin.as_fd()], inherited].concat();
        match self.channel.send(&(), &fds) {
            // A signal has ended the process. The guard finds that out when it reaps it.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            result => result,
        }
    }
}

/// The entry point of the helper that becomes the command. It only returns if it fails.
pub(super) fn exec_command(guard: Pid) -> Result<(), CliError> {
    platform::signal_on_parent_death(Signal::KILL)?;
    if getppid() != Some(guard) {
        return Err(CliError::Lost(
            "pawl ended before the command started".into(),
        ));
    }

    let ((), fds) = {
        let channel: Channel = helper::parent_socket()?;
        platform::watch_parent_until_readable(guard, channel.as_fd())?;
        channel.receive()?
    };
    let (variables, argv) = passed_arguments();
    let ([stdin, inherited @ ..], [program, args @ ..]) = (&fds[..], &argv[..]) else {
        return Err(io::Error::other("the guard sent no command or no input").into());
    };
    let copies = inherited.iter().map(make_inheritable);
    let _copies = copies.collect::<io::Result<Vec<_>>>()?;

    let exec = |program: &OsStr, args: &[OsString]| {
        let mut command = Command::new(program);
        for name in &variables {
            command.env_remove(name);
        }

        match stdin.try_clone() {
            Ok(stdin) => command.args(args).stdin(stdin).exec(),
            Err(error) => error,
        }
    };
    let mut source = exec(program, args);

    // POSIX wants `execvp` to pass a script without `#!` to the shell, but musl does not do that.
    if Errno::from_io_error(&source) == Some(Errno::NOEXEC) {
        let shell_args = [&["-c".into(), r#"exec "$0" "$@""#.into()], &argv[..]].concat();
        let shell_error = exec("/bin/sh".as_ref(), &shell_args);
        source = io::Error::other(format!("{source}, and /bin/sh failed: {shell_error}"));
    }

    let program = program.display().to_string();
    Err(CliError::Exec { program, source })
}

/// Returns a copy of `fd` that stays open across `exec`.
fn make_inheritable(fd: &OwnedFd) -> io::Result<OwnedFd> {
    let copy = fcntl_dupfd_cloexec(fd, MIN_INHERITED_FD)?;
    fcntl_setfd(&copy, FdFlags::empty())?;
    Ok(copy)
}
