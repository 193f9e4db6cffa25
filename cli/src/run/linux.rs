//! Everything in `pawl run` that is specific to Linux: `/proc`, `prctl`, pidfds and real-time
//! signals.

use std::{
    collections::HashMap,
    fmt, fs,
    io::{self, ErrorKind},
    os::{
        fd::{AsRawFd, BorrowedFd},
        unix::net::UnixDatagram,
    },
    path::PathBuf,
};

use pawl_lock::Instant;
use rustix::{
    io::Errno,
    process::{
        Pid, PidfdFlags, RawPid, Signal, getpid, kill_process, pidfd_open, pidfd_send_signal,
        set_child_subreaper, set_parent_process_death_signal,
    },
};
use rustix_libc_wrappers::process::SignalExt;

use super::{
    helper::{GUARD_ROLE, WITNESS_ROLE},
    signals::SignalSet,
};
use crate::{clock, error::CliError};

/// What messages call the source of the list of processes.
pub(super) const PROCESS_LIST_NAME: &str = "/proc";
/// How often a walk over the descendants starts again at this process, to find adopted orphans.
const MAX_WALKS: usize = 4;

/// Returns a link to this program's binary. It still works if the file was replaced while the
/// wrapper waited.
pub(super) fn own_binary() -> PathBuf {
    "/proc/self/exe".into()
}

/// Fails unless `/proc` belongs to this process's PID namespace. Otherwise its process ids would
/// name the wrong processes.
pub(super) fn check_process_list() -> Result<(), CliError> {
    let own_id = getpid().as_raw_pid().to_string();
    if fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == own_id.as_str()) {
        return Ok(());
    }

    Err(CliError::Usage(
        "cannot track the command's processes, because /proc is missing or belongs to another PID \
         namespace; mount it"
            .into(),
    ))
}

/// Requests `signal` when the parent dies. It is not sent if the parent has died already.
pub(super) fn signal_on_parent_death(signal: Signal) -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(signal))?)
}

/// Returns at once, because [`signal_on_parent_death`] already ends a read from `socket`.
pub(super) fn watch_parent_until_readable(_parent: Pid, _socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(())
}

/// Creates the sockets of a channel.
pub(super) fn datagram_pair() -> io::Result<(UnixDatagram, UnixDatagram)> {
    UnixDatagram::pair()
}

/// Converts the error of sending a datagram.
pub(super) fn send_error(error: Errno) -> io::Error {
    error.into()
}

/// Converts a signal number, which may be that of a real-time signal.
pub(super) fn signal_from_raw(number: i32) -> Option<Signal> {
    Signal::from_raw(number)
}

/// Returns the signals that this process ignores. They are read from `/proc`, because `sigaction`
/// would require unsafe code.
pub(super) fn ignored_signals() -> io::Result<SignalSet> {
    let status = read_lossy("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let bits = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    Ok(SignalSet(bits.unwrap_or_default()))
}

/// Returns the children of this process, without the cost of reading all of `/proc`. The result is
/// empty on a kernel without `CONFIG_PROC_CHILDREN`.
pub(super) fn children() -> Vec<Pid> {
    let ids = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    ids.split_whitespace().filter_map(parse_pid).collect()
}

/// Returns the children of all threads of another process.
fn children_of(pid: Pid) -> Vec<Pid> {
    let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid()));
    let threads = threads.into_iter().flatten().flatten();
    let ids: String = threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    ids.split_whitespace().filter_map(parse_pid).collect()
}

/// Returns the id of a process's group, or 0 if the group's leader is in an outer PID namespace.
pub(super) fn process_group(pid: Pid) -> Option<RawPid> {
    Some(ProcessInfo::read(pid).ok()??.group)
}

/// Returns the id of a process's session, or 0 if its leader is in an outer PID namespace.
pub(super) fn session(pid: Pid) -> Option<RawPid> {
    Some(ProcessInfo::read(pid).ok()??.session)
}

/// Returns the start of the name of a process's program.
pub(super) fn process_name(pid: Pid) -> Option<String> {
    Some(ProcessInfo::read(pid).ok()??.name)
}

/// Finds the descendants of this process, which all stay below a subreaper.
pub(super) struct DescendantTracker {
    /// The target of a link in `/proc/PID/fd` that refers to the lease's socket.
    lease_link: PathBuf,
}

#[expect(clippy::unused_self, reason = "the tracker for macOS has more state")]
impl DescendantTracker {
    /// Makes this process the parent of every descendant whose own parent exits.
    pub(super) fn start(lease: BorrowedFd<'_>) -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        let lease_link = fs::read_link(format!("/proc/self/fd/{}", lease.as_raw_fd()))?;
        Ok(Self { lease_link })
    }

    /// Returns whether a process is known to have the lease's socket. Processes that keep secrets
    /// hide their descriptors from everybody but root.
    pub(super) fn has_lease(&self, pid: Pid) -> bool {
        let entries = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_pid()));
        let mut entries = entries.into_iter().flatten().flatten();
        entries.any(|entry| fs::read_link(entry.path()).is_ok_and(|link| link == self.lease_link))
    }

    pub(super) fn update(&mut self, _spared: &[Pid]) {}

    /// Returns whether a descendant may remain, given that this process has no child.
    pub(super) fn has_orphans(&mut self) -> bool {
        false
    }

    /// See [`for_each_descendant`].
    pub(super) fn for_each(
        &mut self,
        spared: &[Pid],
        timeout_at: Option<Instant>,
        visit: impl FnMut(ProcessInfo),
    ) -> io::Result<()> {
        for_each_descendant(spared, timeout_at, visit)
    }
}

/// Calls `visit` for each descendant of this process, parents before their children. The processes
/// in `spared` and their descendants are left out.
///
/// The result is no snapshot: a process that starts or changes its parent meanwhile may be missed.
/// But a child of this process is always found, if it existed at the start. `visit` is called
/// during the scan, which gives it a chance to catch a process that keeps forking and exiting.
///
/// This first walks down the kernel's lists of children, which is quick however many other
/// processes there are. Those lists can be incomplete, so a scan of all processes follows. It fails
/// at `timeout_at`, because that scan can take long on a busy machine.
fn for_each_descendant(
    spared: &[Pid],
    timeout_at: Option<Instant>,
    mut visit: impl FnMut(ProcessInfo),
) -> io::Result<()> {
    let mut known = KnownDescendants::new();
    let read_if_new = |pid: Pid, known: &KnownDescendants| {
        if timeout_at.is_some_and(|at| clock::now() >= at) {
            Err(ErrorKind::TimedOut.into())
        } else if spared.contains(&pid) || known.contains(pid) {
            Ok(None)
        } else {
            ProcessInfo::read(pid)
        }
    };

    for _ in 0..MAX_WALKS {
        let mut pending = children();
        while let Some(pid) = pending.pop() {
            if let Some(process) = read_if_new(pid, &known)?
                && known.add_if_child(&process)
            {
                // List its children before `visit` can kill it, which gives them another parent.
                pending.extend(children_of(pid));
                visit(process);
            }
        }
    }

    // The other processes, by parent. Ids wrap around, so a child can come before its parent.
    let mut unattached: HashMap<RawPid, Vec<ProcessInfo>> = HashMap::new();
    for entry in fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(parse_pid) else {
            continue;
        };

        let mut candidates = Vec::from_iter(read_if_new(pid, &known)?);
        while let Some(process) = candidates.pop() {
            if known.add_if_child(&process) {
                candidates.extend(
                    unattached
                        .remove(&process.pid.as_raw_pid())
                        .unwrap_or_default(),
                );
                visit(process);
            } else {
                unattached.entry(process.parent).or_default().push(process);
            }
        }
    }

    Ok(())
}

/// The start times of this process and of the descendants that have been found, by id.
struct KnownDescendants(HashMap<RawPid, u64>);

impl KnownDescendants {
    fn new() -> Self {
        Self(HashMap::from([(getpid().as_raw_pid(), 0)]))
    }

    fn contains(&self, pid: Pid) -> bool {
        self.0.contains_key(&pid.as_raw_pid())
    }

    /// Adds a process if its parent is known, and returns whether it is.
    fn add_if_child(&mut self, process: &ProcessInfo) -> bool {
        // A parent that is younger than its child has only reused the real parent's id.
        let parent_start = self.0.get(&process.parent);
        let is_child = parent_start.is_some_and(|start| *start <= process.start_time);
        if is_child {
            self.0.insert(process.pid.as_raw_pid(), process.start_time);
        }
        is_child
    }
}

/// A process, as `/proc/PID/stat` described it at some point.
pub(super) struct ProcessInfo {
    pub(super) pid: Pid,
    name: String,
    parent: RawPid,
    pub(super) group: RawPid,
    session: RawPid,
    /// In clock ticks since boot. Together with the id, it identifies the process.
    start_time: u64,
}

impl ProcessInfo {
    /// Returns `None` if the process has been reaped, or is hidden from this user.
    fn read(pid: Pid) -> io::Result<Option<Self>> {
        let is_absent = |error: &io::Error| {
            Errno::from_io_error(error) == Some(Errno::SRCH)
                || [ErrorKind::NotFound, ErrorKind::PermissionDenied].contains(&error.kind())
        };

        match read_lossy(&format!("/proc/{}/stat", pid.as_raw_pid())) {
            Ok(stat) => Ok(Self::parse(pid, &stat)),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn parse(pid: Pid, stat: &str) -> Option<Self> {
        // The name is in parentheses, and may contain any character.
        let (name, after_name) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let fields: Vec<&str> = after_name.split(' ').collect();
        // These are the numbers in proc_pid_stat(5), where the name is field 2.
        let field = |number: usize| fields.get(number - 3);

        Some(Self {
            pid,
            name: name.into(),
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
            session: field(6)?.parse().ok()?,
            start_time: field(22)?.parse().ok()?,
        })
    }

    /// Returns whether this is a helper of another `pawl run`, or a child of its guard.
    pub(super) fn is_in_nested_run(&self) -> bool {
        let has_role = |pid: RawPid, role: &str| {
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            pid != getpid().as_raw_pid()
                && arguments.starts_with(format!("pawl\0{role}\0").as_bytes())
        };

        let pid = self.pid.as_raw_pid();
        has_role(pid, WITNESS_ROLE)
            || has_role(pid, GUARD_ROLE)
            || has_role(self.parent, GUARD_ROLE)
    }

    /// Sends a signal to this process, and never to a later one with the same id. Does nothing if
    /// the process has exited, or belongs to another user.
    pub(super) fn signal(&self, signal: Signal) {
        // A pidfd keeps referring to the process that the check below has seen.
        let pidfd = pidfd_open(self.pid, PidfdFlags::empty());
        if !matches!(Self::read(self.pid), Ok(Some(now)) if now.start_time == self.start_time) {
            return;
        }

        // Kernels before 5.3 and some sandboxes have no pidfds. There, the id could still be reused
        // between the check and the signal.
        match pidfd.and_then(|pidfd| pidfd_send_signal(pidfd, signal)) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(_) => _ = kill_process(self.pid, signal),
        }
    }
}

impl fmt::Display for ProcessInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.escape_debug();
        write!(f, "{name} (pid {})", self.pid.as_raw_pid())
    }
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok()?)
}

/// Reads a file that contains the name of a process, which need not be UTF-8.
fn read_lossy(path: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}
