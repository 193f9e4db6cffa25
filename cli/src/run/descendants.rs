//! The processes below the wrapper or the guard.

use std::{collections::HashSet, io, os::fd::BorrowedFd, thread, time::Duration};

use pawl_lock::Instant;
use rustix::{
    io::Errno,
    process::{Pid, RawPid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait},
};

use super::platform::{self, DescendantTracker, ProcessInfo};
use crate::{clock, print_stderr};

/// The bounds for the delay between two rounds of SIGKILL.
const MIN_KILL_DELAY: Duration = Duration::from_millis(1);
const MAX_KILL_DELAY: Duration = Duration::from_secs(1);
/// How often the children are listed and killed before all processes are scanned.
const MAX_CHILD_ROUNDS: usize = 16;
/// How long processes may survive SIGKILL before they are reported.
const SURVIVOR_REPORT_DELAY: Duration = Duration::from_secs(2);
/// How many processes a message names.
const MAX_NAMED_PROCESSES: usize = 10;

/// The daemons that programs start on demand, and that do no work of their own. `docs/cli.md` lists
/// them. A process counts as one only if it has left the caller's session and closed the lease.
const HELPER_DAEMONS: [&str; 4] = ["dirmngr", "gpg-agent", "keyboxd", "scdaemon"];
/// A helper daemon that never closes the descriptors that it inherits.
const SSH_AGENT: &str = "ssh-agent";

/// All descendants of this process, whatever their process group or session.
pub(super) struct Descendants {
    /// The children that do not count, along with their own descendants.
    spared: Vec<Pid>,
    tracker: DescendantTracker,
    caller_session: Option<RawPid>,
    /// The processes that have been asked to exit.
    terminated: HashSet<Pid>,
}

impl Descendants {
    /// Starts tracking the descendants, including those that become orphans. `lease` is the socket
    /// that they inherit. This process must still be in the caller's session.
    pub(super) fn track(lease: BorrowedFd<'_>) -> io::Result<Self> {
        Ok(Self {
            spared: Vec::new(),
            tracker: DescendantTracker::start(lease)?,
            caller_session: platform::session(getpid()),
            terminated: HashSet::new(),
        })
    }

    /// Reaps the children that have exited. Calls `on_change` for each of them, and for each child
    /// that has stopped or continued. Returns whether any child or other descendant remains.
    pub(super) fn reap(&mut self, mut on_change: impl FnMut(Pid, WaitStatus)) -> bool {
        self.tracker.update(&self.spared);

        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED) {
                Ok(Some((child, status))) => {
                    if has_exited(status) {
                        self.spared.retain(|spared| *spared != child);
                    }
                    on_change(child, status);
                }
                Err(Errno::CHILD) => return self.tracker.has_orphans(),
                Ok(None) | Err(_) => return true,
            }
        }
    }

    /// Spares all current children.
    pub(super) fn spare_children(&mut self) {
        self.spared = platform::children();
    }

    /// Reaps children, and returns whether `guard` is still alive. If so, all other children are
    /// spared from now on, because the command's processes are below the guard. Such children are
    /// the witness, those that the wrapper had at its start, and the orphans of PID 1.
    pub(super) fn spare_all_except(&mut self, guard: Pid) -> bool {
        // List the children first. If the guard is alive afterwards, none of them came from it.
        let mut others = platform::children();
        others.retain(|child| *child != guard);

        let mut is_guard_alive = true;
        self.reap(|child, status| {
            if has_exited(status) {
                others.retain(|other| *other != child);
                is_guard_alive &= child != guard;
            }
        });

        if is_guard_alive {
            self.spared = others;
        }
        is_guard_alive
    }

    /// Sends `signal` to the command, which must be a child that has not been reaped. From then on
    /// [`Self::terminate`] leaves it alone.
    pub(super) fn stop_command(&mut self, command: Pid, signal: Signal) {
        self.terminated.insert(command);
        // An error means that the command has changed its user.
        let _ = kill_process(command, signal);
        let _ = kill_process(command, Signal::CONT);
    }

    /// Sends SIGTERM to `processes`, and SIGCONT so that a stopped one can handle it. None gets
    /// SIGTERM twice, because that often means to quit without cleaning up. The members of
    /// `terminated_group` have it already, and a nested `pawl run` passes it on to its command. This
    /// stops at `kill_at`, when SIGKILL is due.
    pub(super) fn terminate(
        &mut self,
        processes: &[ProcessInfo],
        terminated_group: Option<RawPid>,
        kill_at: Instant,
    ) {
        for process in processes.iter().take_while(|_| clock::now() < kill_at) {
            let is_new = self.terminated.insert(process.pid);
            if is_new && Some(process.group) != terminated_group && !process.is_in_nested_run() {
                process.signal(Signal::TERM);
            }
            process.signal(Signal::CONT);
        }
    }

    /// Sends SIGKILL to all descendants until none is left.
    ///
    /// This has no time limit, because the lease must not be released while a process survives, for
    /// example one of another user (invariant: The work stops before the lock moves).
    pub(super) fn kill_all(&mut self) {
        let started_at = clock::now();
        let mut has_reported = false;

        while self.reap(|_, _| {}) {
            self.kill_children();

            let mut has_found_any = false;
            let scan = self.tracker.for_each(&self.spared, None, |process| {
                has_found_any = true;
                process.signal(Signal::KILL);
            });

            // Spared children never let the loop's condition end it. But a scan that succeeds
            // finds at least one descendant if any remains, so an empty scan proves the same.
            if scan.is_ok() && !has_found_any && !self.spared.is_empty() {
                return;
            }

            let elapsed = clock::now().saturating_since(started_at);
            if elapsed >= SURVIVOR_REPORT_DELAY && !has_reported {
                has_reported = true;
                print_stderr(format_args!("cannot kill {}; waiting", self.describe()));
            }
            thread::sleep((elapsed / 16).clamp(MIN_KILL_DELAY, MAX_KILL_DELAY));
        }
    }

    /// Sends SIGKILL to the children of this process, and to those that it adopts meanwhile. This
    /// is much faster than a scan of all processes, which a process that keeps forking and exiting
    /// can outrun.
    fn kill_children(&self) {
        let mut handled: HashSet<Pid> = self.spared.iter().copied().collect();

        for _ in 0..MAX_CHILD_ROUNDS {
            let mut children = platform::children();
            children.retain(|child| handled.insert(*child));
            if children.is_empty() {
                return;
            }

            // The id of a child cannot be reused before it has been reaped. The newest goes first.
            for child in children.into_iter().rev() {
                let _ = kill_process(child, Signal::KILL);
            }
        }
    }

    /// Names the descendants, for a message.
    pub(super) fn describe(&mut self) -> String {
        describe(&self.list(None))
    }

    /// Names the descendants other than `guard` and the helper daemons, for a message.
    pub(super) fn describe_work(&mut self, guard: Pid) -> String {
        let mut processes = self.list(None);
        processes.retain(|process| process.pid != guard && !self.is_helper_daemon(process.pid));
        describe(&processes)
    }

    /// Returns whether all descendants are helper daemons, or `false` if that is not known by
    /// `timeout_at`.
    pub(super) fn are_helper_daemons(&mut self, timeout_at: Instant) -> bool {
        // This check is much cheaper than a scan. It also cannot miss work that keeps forking and
        // exiting, because one of those processes is a child until it is reaped.
        let children = platform::children();
        if !children.iter().all(|child| self.is_helper_daemon(*child)) {
            return false;
        }

        let mut pids = Vec::new();
        let scan = self
            .tracker
            .for_each(&self.spared, Some(timeout_at), |process| {
                pids.push(process.pid);
            });
        scan.is_ok() && !pids.is_empty() && pids.iter().all(|pid| self.is_helper_daemon(*pid))
    }

    fn is_helper_daemon(&self, pid: Pid) -> bool {
        let name = platform::process_name(pid).unwrap_or_default();
        let is_listed = name == SSH_AGENT
            || (HELPER_DAEMONS.contains(&name.as_str()) && !self.tracker.has_lease(pid));
        is_listed && platform::session(pid).is_some_and(|id| Some(id) != self.caller_session)
    }

    /// Lists the descendants, or those that are found before `timeout_at`.
    pub(super) fn list(&mut self, timeout_at: Option<Instant>) -> Vec<ProcessInfo> {
        let mut processes = Vec::new();
        // After an error the list is incomplete, which only `kill_all` cannot accept.
        let _ = self
            .tracker
            .for_each(&self.spared, timeout_at, |process| processes.push(process));
        processes
    }
}

fn describe(processes: &[ProcessInfo]) -> String {
    let named = processes.iter().take(MAX_NAMED_PROCESSES);
    let names = named
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ");

    match processes.len() {
        0 => format!("processes not visible in {}", platform::PROCESS_LIST_NAME),
        1..=MAX_NAMED_PROCESSES => names,
        count => format!("{names} and {} more", count - MAX_NAMED_PROCESSES),
    }
}

fn has_exited(status: WaitStatus) -> bool {
    status.exited() || status.signaled()
}
