//! The processes below the wrapper or the guard.

use std::{collections::HashSet, io, os::fd::BorrowedFd, thread, time::Duration};

use rustix::{
    io::Errno,
    process::{Pid, RawPid, Signal, WaitOptions, WaitStatus, kill_process, wait},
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

/// All descendants of this process, whatever their process group or session.
pub(super) struct Descendants {
    /// The children that do not count, along with their own descendants.
    spared: Vec<Pid>,
    tracker: DescendantTracker,
}

impl Descendants {
    /// Starts tracking the descendants, including those that become orphans. `lease` is the socket
    /// that they inherit.
    pub(super) fn track(lease: BorrowedFd<'_>) -> io::Result<Self> {
        Ok(Self {
            spared: Vec::new(),
            tracker: DescendantTracker::start(lease)?,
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

    /// Sends SIGTERM to every descendant, and SIGCONT so that a stopped one can handle it. The
    /// members of `terminated_group` already have SIGTERM, and a second one often means to quit
    /// without cleaning up.
    pub(super) fn terminate(&mut self, terminated_group: Option<RawPid>) {
        // List them first, to leave alone the processes that they start in order to clean up.
        for process in self.list() {
            if Some(process.group) != terminated_group {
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
            let scan = self.tracker.for_each(&self.spared, |process| {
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
        describe(&self.list())
    }

    /// Names the descendants other than `guard`, for a message.
    pub(super) fn describe_except(&mut self, guard: Pid) -> String {
        let mut processes = self.list();
        processes.retain(|process| process.pid != guard);
        describe(&processes)
    }

    fn list(&mut self) -> Vec<ProcessInfo> {
        let mut processes = Vec::new();
        // After an error the list is incomplete, which only `kill_all` cannot accept.
        let _ = self
            .tracker
            .for_each(&self.spared, |process| processes.push(process));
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
        0 => format!(
            "processes that {} does not show",
            platform::PROCESS_LIST_NAME
        ),
        1..=MAX_NAMED_PROCESSES => names,
        count => format!("{names} and {} more", count - MAX_NAMED_PROCESSES),
    }
}

fn has_exited(status: WaitStatus) -> bool {
    status.exited() || status.signaled()
}
