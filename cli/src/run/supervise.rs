//! Supervises the command while the wrapper holds the lease.

use std::thread;

use rustix::process::{Signal, getpid, kill_current_process_group, kill_process};

use super::{
    Run,
    group::Group,
    lease::{self, Lease},
    signals::Signals,
    stream::{Event, Stream},
    terminal::{self, Terminal},
};
use crate::{
    clock::{self, NAP},
    failure::Failure,
};

// Reasons for losing the lock, as they are shown to the user.
const NOT_RENEWED: &str = "it was not renewed in time, because the sidecar or its backend does not answer, or `maxHold` is reached";
const PAUSED: &str = "pawl was stopped or blocked until the deadline";

struct Supervisor<'a> {
    lease: Lease<'a>,
    group: Group,
    terminal: Terminal,
    state: State,
    /// Why the lock is considered lost. Once this is set, the command has been sent TERM or KILL,
    /// or is about to get KILL.
    loss: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The command's process has not yet stopped itself, which it does just before `exec`.
    Starting,
    /// The group is stopped, and may be continued if the lease is still valid.
    Stopped,
    Running,
}

/// Runs the command until its whole process group has exited, and then releases the lease. With
/// `--once`, a successful run is also marked as done. Returns the command's exit code.
pub(super) fn supervise(
    run: &Run,
    lease: Lease<'_>,
    stream: &Stream<'_>,
    signals: &Signals,
) -> Result<u8, Failure> {
    let group = Group::start(&run.command(), lease.variables(), stream.socket)?;
    let mut supervisor = Supervisor {
        lease,
        terminal: Terminal::new(group.id),
        group,
        state: State::Starting,
        loss: None,
    };

    let code = supervisor.run(stream, signals)?;
    supervisor.terminal.take_back();

    let guard_loss = supervisor.group.guard.has_killed().then(|| PAUSED.into());
    if let Some(loss) = supervisor.loss.or(guard_loss) {
        return Err(Failure::Lost(loss));
    }

    let is_done = run.once && code == 0;
    if is_done && !signals.was_asked_to_end() {
        return supervisor.lease.mark().map(|()| code);
    }

    supervisor.lease.release()?;
    if is_done {
        // Many programs exit with 0 even if a signal made them stop early.
        return Err(Failure::Unmarked("a signal asked it to end".into()));
    }
    Ok(code)
}

impl Supervisor<'_> {
    /// Runs the event loop until the process group has exited, and returns the command's exit code.
    ///
    /// It must not print anything, because a full pipe or a terminal could block the wrapper.
    fn run(&mut self, stream: &Stream<'_>, signals: &Signals) -> Result<u8, Failure> {
        loop {
            if let Some(signal) = self.group.reap() {
                self.stopped(signal)?;
            }
            if let Some(code) = self.group.exit_code() {
                return Ok(code);
            }

            // Hold back signals until the command has started, so that a forwarded TSTP is not
            // mistaken for its stop before `exec`.
            while self.state != State::Starting
                && let Some(signal) = signals.take()
            {
                self.group.signal(signal);
            }
            while let Some(event) = stream.take() {
                self.receive(event);
            }
            self.enforce();

            let next_wakeup = match self.loss {
                None => clock::until(self.lease.refresh_at()),
                Some(_) if clock::now() < self.lease.kill_at() => {
                    clock::until(self.lease.kill_at())
                }
                Some(_) => NAP,
            };
            // Always poll, because no SIGCHLD arrives for a member of the group whose parent is
            // some other process.
            thread::park_timeout(next_wakeup.min(NAP));
        }
    }

    fn receive(&mut self, event: Event) {
        match event {
            Event::Lost { detail, has_notice } => {
                if !has_notice {
                    self.lease.expire();
                }
                self.terminate(&detail);
            }
            Event::Failed(_) => {
                self.terminate("the sidecar closed the connection");
                // If the sidecar is still running, it released the lease when the stream closed.
                // Otherwise the backend keeps the key locked until the deadline.
                if self.lease.sidecar_answers() {
                    self.lease.expire();
                }
            }
            Event::Queued { .. } | Event::Granted(_) => {}
        }
    }

    /// Refreshes the deadline if that is due, and sends TERM or KILL as it approaches. This is the
    /// only place that lets the command start or continue.
    fn enforce(&mut self) {
        if self.loss.is_none() && clock::now() >= self.lease.refresh_at() {
            if self.state != State::Running {
                self.lease.refresh(lease::TIMEOUT);
            } else if clock::now() < self.lease.kill_at() {
                self.lease.refresh(self.lease.patience());
            }
        }

        // Tell the guard the deadline before continuing the command, so that it is safe for the
        // wrapper to be paused at any point.
        self.group.guard.kill_at(Some(self.lease.kill_at()));
        if clock::now() >= self.lease.kill_at() {
            self.group.signal(Signal::KILL);
            self.loss.get_or_insert_with(|| PAUSED.into());
        } else if self.lease.is_ending() {
            self.terminate(NOT_RENEWED);
        }

        if self.state == State::Stopped {
            self.state = State::Running;
            self.group.signal(Signal::CONT);
        }
    }

    /// Records the first loss of the lock, and asks the command to exit.
    fn terminate(&mut self, reason: &str) {
        if self.loss.is_none() {
            self.loss = Some(reason.into());
            // If it is already time for KILL, skip TERM so that none of the command's signal
            // handlers run.
            if clock::now() < self.lease.kill_at() {
                self.group.signal(Signal::TERM);
            }
        }
    }

    /// Handles the command being stopped by `signal`, in such a way that a shell sees the wrapper
    /// and the command as one job.
    fn stopped(&mut self, signal: Signal) -> Result<(), Failure> {
        match signal {
            Signal::STOP if self.state == State::Starting => {}
            // Whoever sent this signal is responsible for continuing the command.
            Signal::STOP => return Ok(()),
            Signal::TTIN | Signal::TTOU if self.terminal.lend() => {}
            _ => self.suspend(signal != Signal::TSTP || self.terminal.is_lent())?,
        }

        self.state = State::Stopped;
        Ok(())
    }

    /// Stops the wrapper until its shell continues it. The sidecar keeps renewing the lease in the
    /// meantime.
    fn suspend(&mut self, is_from_terminal: bool) -> Result<(), Failure> {
        // Other processes in the group may have ignored the signal that stopped the command.
        self.group.signal(Signal::STOP);
        self.group.guard.kill_at(None);

        if is_from_terminal {
            // Stop the rest of the job too, as the terminal would have done.
            kill_current_process_group(terminal::SUSPEND)?;
        } else {
            kill_process(getpid(), terminal::SUSPEND)?;
        }

        // Without a shell the signal is discarded, and a command that reads from the terminal
        // immediately stops again. Sleep so that this does not become a busy loop.
        thread::sleep(NAP);
        Ok(())
    }
}
