//! Everything in `pawl run` that is specific to macOS. It has the same interface as `linux.rs`.
//!
//! macOS has no subreaper, no parent-death signal and no pidfds. Polling takes their place, with
//! the weaker guarantees that `docs/development/macos.md` lists.

use std::{
    env, fmt,
    io::{self, ErrorKind},
    os::{
        fd::{AsRawFd, BorrowedFd},
        unix::net::UnixDatagram,
    },
    path::PathBuf,
};

use pawl_darwin::process;
use pawl_lock::Instant;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::{Errno, retry_on_intr},
    net::sockopt::{set_socket_recv_buffer_size, set_socket_send_buffer_size},
    process::{Pid, RawPid, Signal, getpid, getppid, getsid, kill_process},
};

use super::{
    channel::MAX_MESSAGE_BYTES,
    lineage::{Lineage, ProcessIdentity, ProcessTable, UniqueId},
    signals::SignalSet,
};
use crate::{clock::POLL_INTERVAL, error::CliError};

/// What messages call the source of the list of processes.
pub(super) const PROCESS_LIST_NAME: &str = "macOS";

/// The highest signal number.
const MAX_SIGNAL: i32 = 31;
/// How many messages of the maximum size a channel can queue.
const MIN_QUEUED_MESSAGES: usize = 4;

/// Returns the path of this program's binary, which may have been replaced since the start.
pub(super) fn own_binary() -> PathBuf {
    env::current_exe().unwrap_or_else(|_| "pawl".into())
}

/// Fails unless this process may list and inspect processes.
pub(super) fn check_process_list() -> Result<(), CliError> {
    let own = process::unique_ids(getpid().as_raw_pid());
    own.and(process::list_all()).map(drop).map_err(|error| {
        CliError::Usage(format!(
            "cannot track the command's processes, because listing them failed ({error}); run \
             pawl outside the sandbox"
        ))
    })
}

/// Does nothing. The guard checks its parent at each poll anyway. The command does outlive a guard
/// that is killed, until the wrapper kills it.
pub(super) fn signal_on_parent_death(_signal: Signal) -> io::Result<()> {
    Ok(())
}

/// Blocks until `socket` has a message, and fails if `parent` dies first. Nothing else would end a
/// read then, because closing a datagram socket does not wake its peer.
pub(super) fn watch_parent_until_readable(parent: Pid, socket: BorrowedFd<'_>) -> io::Result<()> {
    let timeout = Timespec::try_from(POLL_INTERVAL).map_err(io::Error::other)?;
    let mut sockets = [PollFd::new(&socket, PollFlags::IN)];

    while getppid() == Some(parent) {
        if retry_on_intr(|| poll(&mut sockets, Some(&timeout)))? > 0 {
            return Ok(());
        }
    }
    Err(io::Error::other("pawl ended before the command started"))
}

/// Creates the sockets of a channel. By default, a datagram could have only 2 KiB.
pub(super) fn datagram_pair() -> io::Result<(UnixDatagram, UnixDatagram)> {
    let (first, second) = UnixDatagram::pair()?;
    for socket in [&first, &second] {
        // The file descriptors of a message count too.
        set_socket_send_buffer_size(socket, 2 * MAX_MESSAGE_BYTES)?;
        set_socket_recv_buffer_size(socket, MIN_QUEUED_MESSAGES * MAX_MESSAGE_BYTES)?;
    }
    Ok((first, second))
}

/// Converts the error of sending a datagram to the one that Linux reports for the same cause.
pub(super) fn send_error(error: Errno) -> io::Error {
    match error {
        Errno::NOBUFS => ErrorKind::WouldBlock.into(),
        Errno::CONNRESET | Errno::DESTADDRREQ | Errno::NOTCONN => {
            ErrorKind::ConnectionRefused.into()
        }
        other => other.into(),
    }
}

/// Converts a signal number.
pub(super) fn signal_from_raw(number: i32) -> Option<Signal> {
    Signal::from_named_raw(number)
}

/// Returns the signals that this process ignores.
pub(super) fn ignored_signals() -> io::Result<SignalSet> {
    let mut ignored = SignalSet::default();
    (1..=MAX_SIGNAL)
        .filter(|number| pawl_darwin::is_signal_ignored(*number))
        .filter_map(signal_from_raw)
        .for_each(|signal| ignored.insert(signal));
    Ok(ignored)
}

/// Returns the children of this process.
pub(super) fn children() -> Vec<Pid> {
    to_pids(process::list_children().unwrap_or_default())
}

/// Returns the id of a process's group.
pub(super) fn process_group(pid: Pid) -> Option<RawPid> {
    Some(process::status(pid.as_raw_pid()).ok()?.group)
}

/// Returns the id of a process's session.
pub(super) fn session(pid: Pid) -> Option<RawPid> {
    getsid(Some(pid)).ok().map(Pid::as_raw_pid)
}

/// Returns the start of the name of a process's program.
pub(super) fn process_name(pid: Pid) -> Option<String> {
    Some(process::status(pid.as_raw_pid()).ok()?.name)
}

/// Finds the descendants of this process, although launchd adopts the orphans among them.
pub(super) struct DescendantTracker {
    lineage: Lineage,
    table: SystemTable,
}

impl DescendantTracker {
    /// Starts tracking. A younger process that has the socket `lease` counts as a descendant.
    pub(super) fn start(lease: BorrowedFd<'_>) -> io::Result<Self> {
        let own_pid = getpid().as_raw_pid();
        let ids = process::unique_ids(own_pid)?;
        let is_orphan = getppid().is_some_and(Pid::is_init);

        Ok(Self {
            lineage: Lineage::new(ids.own),
            table: SystemTable {
                lease_handle: process::socket_handle(own_pid, lease.as_raw_fd())?,
                parent_id: (!is_orphan).then_some(ids.parent),
            },
        })
    }

    /// Returns whether a process is known to have the lease's socket.
    pub(super) fn has_lease(&self, pid: Pid) -> bool {
        let identity = self.table.identify(pid);
        identity.and_then(|identity| self.table.has_inherited_lease(identity)) == Some(true)
    }

    /// Records the current descendants, so that they and their children are still found when they
    /// have become orphans.
    pub(super) fn update(&mut self, spared: &[Pid]) {
        // A scan that fails has still recorded what it saw.
        let _ = self.lineage.scan(&self.table, spared, |_| {});
    }

    /// Returns whether a descendant may remain, given that this process has no child.
    pub(super) fn has_orphans(&mut self) -> bool {
        let mut has_found_any = false;
        self.for_each(&[], None, |_| has_found_any = true).is_err() || has_found_any
    }

    /// Calls `visit` for each living descendant, as [`Lineage::scan`] does. There is no timeout,
    /// because each poll makes such a scan anyway.
    pub(super) fn for_each(
        &mut self,
        spared: &[Pid],
        _timeout_at: Option<Instant>,
        mut visit: impl FnMut(ProcessInfo),
    ) -> io::Result<()> {
        self.lineage.scan(&self.table, spared, |identity| {
            if let Some(process) = ProcessInfo::read(identity) {
                visit(process);
            }
        })
    }
}

/// The processes of this machine, as `libproc` shows them.
struct SystemTable {
    lease_handle: u64,
    /// The parent of this process, unless that is launchd.
    parent_id: Option<UniqueId>,
}

impl ProcessTable for SystemTable {
    fn list(&self) -> io::Result<Vec<Pid>> {
        process::list_all().map(to_pids)
    }

    fn identify(&self, pid: Pid) -> Option<ProcessIdentity> {
        let ids = process::unique_ids(pid.as_raw_pid()).ok()?;
        Some(ProcessIdentity {
            pid,
            id: ids.own,
            parent_id: ids.parent,
        })
    }

    fn has_inherited_lease(&self, identity: ProcessIdentity) -> Option<bool> {
        // The witness is the guard's sibling, and has the socket until it calls `exec`.
        if Some(identity.parent_id) == self.parent_id {
            return Some(false);
        }

        let pid = identity.pid.as_raw_pid();
        let is_lease = |fd| process::socket_handle(pid, fd).is_ok_and(|it| it == self.lease_handle);
        match process::list_sockets(pid) {
            Ok(sockets) => Some(sockets.into_iter().any(is_lease)),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Some(false),
            Err(_) => None,
        }
    }
}

/// A process that was alive at some point.
pub(super) struct ProcessInfo {
    pub(super) pid: Pid,
    id: UniqueId,
    name: String,
    pub(super) group: RawPid,
}

impl ProcessInfo {
    /// Returns `false`, so the command of a nested `pawl run` can get SIGTERM twice.
    #[expect(clippy::unused_self, reason = "Linux looks at the process")]
    pub(super) const fn is_in_nested_run(&self) -> bool {
        false
    }

    /// Returns `None` if the process has exited.
    fn read(ProcessIdentity { pid, id, .. }: ProcessIdentity) -> Option<Self> {
        let status = process::status(pid.as_raw_pid()).ok()?;
        (!status.is_zombie).then_some(Self {
            pid,
            id,
            name: status.name,
            group: status.group,
        })
    }

    /// Sends a signal to this process. Does nothing if it has exited, or belongs to another user.
    pub(super) fn signal(&self, signal: Signal) {
        // The pid could still be reused between the check and the signal, but only if the system
        // goes through all other pids in that time.
        if process::unique_ids(self.pid.as_raw_pid()).is_ok_and(|ids| ids.own == self.id) {
            let _ = kill_process(self.pid, signal);
        }
    }
}

impl fmt::Display for ProcessInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.escape_debug();
        write!(f, "{name} (pid {})", self.pid.as_raw_pid())
    }
}

/// Converts a list of process ids, without the kernel's id 0.
fn to_pids(ids: Vec<RawPid>) -> Vec<Pid> {
    ids.into_iter().filter_map(Pid::from_raw).collect()
}
