//! Supervises the command while the wrapper holds the lease.

use std::thread;

use rustix::process::{Signal, getpid, kill_current_process_group, kill_process};

use super::{
    RunOptions,
    group::ProcessGroup,
    lease::{self, HeldLease},
    signals::SignalQueue,
    stream::{EventStream, StreamEvent},
    terminal::{self, ControllingTerminal},
};
use crate::{
    clock::{self, POLL_INTERVAL},
    error::CliError,
};

// Reasons for losing the lock, as they are shown to the user.
const NOT_RENEWED_REASON: &str = "it was not renewed in time, because the sidecar or its backend does not respond, or `maxHold` is reached";
const PAUSED_REASON: &str = "pawl was stopped or blocked until the deadline";

struct CommandSupervisor<'a> {
    lease: HeldLease<'a>,
    group: ProcessGroup,
    terminal: ControllingTerminal,
    state: CommandState,
    /// Why the lock is considered lost. Once this is set, the command has been sent SIGTERM or
    /// SIGKILL, or is about to get SIGKILL.
    loss_reason: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandState {
    /// The command's process has not yet stopped itself, which it does just before `exec`.
    Starting,
    /// The group is stopped, and may be continued if the lease is still valid.
    Stopped,
    Running,
}

/// Runs the command until its whole process group has exited, and then releases the lease. With
/// `--once`, a successful run is also marked as done. Returns the command's exit code.
pub(super) fn supervise(
    options: &RunOptions,
    lease: HeldLease<'_>,
    stream: &EventStream<'_>,
    signals: &SignalQueue,
) -> Result<u8, CliError> {
    let group = ProcessGroup::start(&options.argv(), lease.env_vars(), stream.socket)?;
    let mut supervisor = CommandSupervisor {
        lease,
        terminal: ControllingTerminal::new(group.id),
        group,
        state: CommandState::Starting,
        loss_reason: None,
    };

    let code = supervisor.run(stream, signals)?;
    supervisor.terminal.take_back();

    let guard_loss = supervisor
        .group
        .guard
        .has_killed()
        .then(|| PAUSED_REASON.into());
    if let Some(loss) = supervisor.loss_reason.or(guard_loss) {
        return Err(CliError::Lost(loss));
    }

    let is_done = options.once && code == 0;
    if is_done && !signals.is_termination_requested() {
        return supervisor.lease.release_and_mark_done().map(|()| code);
    }

    supervisor.lease.release()?;
    if is_done {
        // Many programs exit with 0 even if a signal made them stop early.
        return Err(CliError::NotMarked("a signal told it to end".into()));
    }
    Ok(code)
}

impl CommandSupervisor<'_> {
    /// Runs the event loop until the process group has exited, and returns the command's exit code.
    ///
    /// It must not print anything, because a full pipe or a terminal could block the wrapper.
    fn run(&mut self, stream: &EventStream<'_>, signals: &SignalQueue) -> Result<u8, CliError> {
        loop {
            if let Some(signal) = self.group.reap() {
                self.handle_stop(signal)?;
            }
            if let Some(code) = self.group.exit_code() {
                return Ok(code);
            }

            // Hold back signals until the command has started, so that a forwarded TSTP is not
            // mistaken for its stop before `exec`.
            while self.state != CommandState::Starting
                && let Some(signal) = signals.try_next()
            {
                self.group.signal(signal);
            }
            while let Some(event) = stream.try_next() {
                self.handle_event(event);
            }
            self.enforce_deadline();

            let next_wakeup = match self.loss_reason {
                None => clock::time_until(self.lease.refresh_at()),
                Some(_) if clock::now() < self.lease.kill_at() => {
                    clock::time_until(self.lease.kill_at())
                }
                Some(_) => POLL_INTERVAL,
            };
            // Always poll, because no SIGCHLD arrives for a member of the group whose parent is
            // some other process.
            thread::park_timeout(next_wakeup.min(POLL_INTERVAL));
        }
    }

    fn handle_event(&mut self, event: StreamEvent) {
        match event {
            StreamEvent::Lost { detail, has_notice } => {
                if !has_notice {
                    self.lease.expire();
                }
                self.terminate(&detail);
            }
            StreamEvent::Failed(_) => {
                self.terminate("the sidecar closed the connection");
                // If the sidecar is still running, it released the lease when the stream closed.
                // Otherwise the backend keeps the key locked until the deadline.
                if self.lease.is_sidecar_responding() {
                    self.lease.expire();
                }
            }
            StreamEvent::Queued { .. } | StreamEvent::Granted(_) => {}
        }
    }

    /// Refreshes the deadline if that is due, and sends SIGTERM or SIGKILL as the deadline
    /// approaches. This is the only place that lets the command start or continue.
    fn enforce_deadline(&mut self) {
        if self.loss_reason.is_none() && clock::now() >= self.lease.refresh_at() {
            // A slow refresh must not delay SIGKILL for a running command. A stopped one can wait.
            if self.state != CommandState::Running {
                self.lease.refresh(lease::REQUEST_TIMEOUT);
            } else if clock::now() < self.lease.kill_at() {
                self.lease.refresh(self.lease.refresh_timeout());
            }
        }

        // Tell the guard the deadline before continuing the command, so that it is safe for the
        // wrapper to be paused at any point.
        self.group.guard.set_kill_time(Some(self.lease.kill_at()));
        if clock::now() >= self.lease.kill_at() {
            self.group.signal(Signal::KILL);
            self.loss_reason.get_or_insert_with(|| PAUSED_REASON.into());
        } else if self.lease.is_sigterm_due() {
            self.terminate(NOT_RENEWED_REASON);
        }

        if self.state == CommandState::Stopped {
            self.state = CommandState::Running;
            self.group.signal(Signal::CONT);
        }
    }

    /// Records the first loss of the lock, and asks the command to exit.
    fn terminate(&mut self, reason: &str) {
        if self.loss_reason.is_none() {
            self.loss_reason = Some(reason.into());
            // If it is already time for SIGKILL, skip SIGTERM so that none of the command's signal
            // handlers run.
            if clock::now() < self.lease.kill_at() {
                self.group.signal(Signal::TERM);
            }
        }
    }

    /// Handles the command being stopped by `signal`, in such a way that a shell sees the wrapper
    /// and the command as one job.
    fn handle_stop(&mut self, signal: Signal) -> Result<(), CliError> {
        match signal {
            Signal::STOP if self.state == CommandState::Starting => {}
            // Whoever sent this signal is responsible for continuing the command.
            Signal::STOP => return Ok(()),
            // The command tried to use the terminal from the background, and now has it.
            Signal::TTIN | Signal::TTOU if self.terminal.lend() => {}
            _ => {
                // If the command does not have the terminal, a TSTP was forwarded by the wrapper.
                let is_from_terminal = signal != Signal::TSTP || self.terminal.is_lent();
                self.suspend(is_from_terminal)?;
            }
        }

        self.state = CommandState::Stopped;
        Ok(())
    }

    /// Stops the wrapper until its shell continues it. The sidecar keeps renewing the lease in the
    /// meantime.
    fn suspend(&mut self, is_from_terminal: bool) -> Result<(), CliError> {
        // Other processes in the group may have ignored the signal that stopped the command.
        self.group.signal(Signal::STOP);
        self.group.guard.set_kill_time(None);

        if is_from_terminal {
            // Stop the rest of the job too, as the terminal would have done.
            kill_current_process_group(terminal::SUSPEND_SIGNAL)?;
        } else {
            kill_process(getpid(), terminal::SUSPEND_SIGNAL)?;
        }

        // Without a shell the signal is discarded, and a command that reads from the terminal
        // immediately stops again. Sleep so that this does not become a busy loop.
        thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}
