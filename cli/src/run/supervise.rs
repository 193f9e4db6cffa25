//! The wrapper's work while it holds the lease.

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

const NOT_RENEWED: &str = "it was not renewed in time, because the sidecar or its backend does not answer, or `maxHold` is reached";
const PAUSED: &str = "pawl was stopped or blocked until the deadline";

struct Supervisor<'a> {
    lease: Lease<'a>,
    group: Group,
    terminal: Terminal,
    state: State,
    /// Why the command is being ended. It has got TERM or KILL.
    loss: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The command's process has not stopped itself yet, as it does before `exec`.
    Starting,
    /// The group is stopped, and may continue if the lease is still held.
    Stopped,
    Running,
}

/// Runs the command until its process group has ended, and releases the lease, with the mark of `--once`. Returns the command's exit code.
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
    let by_guard = supervisor.group.guard.has_killed().then(|| PAUSED.into());
    if let Some(loss) = supervisor.loss.or(by_guard) {
        return Err(Failure::Lost(loss));
    }
    let is_done = run.once && code == 0;
    if is_done && !signals.was_asked_to_end() {
        return supervisor.lease.mark().map(|()| code);
    }
    supervisor.lease.release()?;
    if is_done {
        // Many programs stop early at such a signal, and still exit with 0.
        return Err(Failure::Unmarked("a signal asked it to end".into()));
    }
    Ok(code)
}

impl Supervisor<'_> {
    /// Writes no message, because a full pipe or a terminal could block the wrapper.
    fn run(&mut self, stream: &Stream<'_>, signals: &Signals) -> Result<u8, Failure> {
        loop {
            if let Some(signal) = self.group.reap() {
                self.stopped(signal)?;
            }
            if let Some(code) = self.group.exit_code() {
                return Ok(code);
            }
            // A forwarded TSTP must not be mistaken for the stop before `exec`.
            while self.state != State::Starting
                && let Some(signal) = signals.take()
            {
                self.group.signal(signal);
            }
            while let Some(event) = stream.take() {
                self.receive(event);
            }
            self.enforce();
            let next = match self.loss {
                None => clock::until(self.lease.refresh_at()),
                Some(_) if clock::now() < self.lease.kill_at() => {
                    clock::until(self.lease.kill_at())
                }
                Some(_) => NAP,
            };
            // No signal reports the end of a group's process whose parent is outside of the group.
            thread::park_timeout(next.min(NAP));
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
                // A sidecar that runs releases the lease with the stream. Otherwise the backend keeps the key until the deadline.
                if self.lease.sidecar_answers() {
                    self.lease.expire();
                }
            }
            Event::Queued { .. } | Event::Granted(_) => {}
        }
    }

    /// Follows the deadline. This is the only place that lets the command start or continue.
    fn enforce(&mut self) {
        if self.loss.is_none() && clock::now() >= self.lease.refresh_at() {
            if self.state != State::Running {
                self.lease.refresh(lease::TIMEOUT);
            } else if clock::now() < self.lease.kill_at() {
                self.lease.refresh(self.lease.patience());
            }
        }
        // The guard knows the deadline before the command continues, so the wrapper may be paused at any line.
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

    fn terminate(&mut self, reason: &str) {
        if self.loss.is_none() {
            self.loss = Some(reason.into());
            // A command whose time is over gets only KILL, so that no handler of it runs.
            if clock::now() < self.lease.kill_at() {
                self.group.signal(Signal::TERM);
            }
        }
    }

    /// Handles a stop of the command, so that a shell sees wrapper and command as one job.
    fn stopped(&mut self, signal: Signal) -> Result<(), Failure> {
        match signal {
            Signal::STOP if self.state == State::Starting => {}
            // The sender of this signal continues the command.
            Signal::STOP => return Ok(()),
            Signal::TTIN | Signal::TTOU if self.terminal.lend() => {}
            _ => self.suspend(signal != Signal::TSTP || self.terminal.is_lent())?,
        }
        self.state = State::Stopped;
        Ok(())
    }

    /// Stops the wrapper until its shell continues it. The sidecar renews the lease meanwhile.
    fn suspend(&mut self, is_from_terminal: bool) -> Result<(), Failure> {
        // Other processes of the group may have ignored the first signal.
        self.group.signal(Signal::STOP);
        self.group.guard.kill_at(None);
        if is_from_terminal {
            // The terminal would have stopped the rest of the job too.
            kill_current_process_group(terminal::SUSPEND)?;
        } else {
            kill_process(getpid(), terminal::SUSPEND)?;
        }
        // Without a shell the signal is discarded, and a command that reads the terminal stops again at once.
        thread::sleep(NAP);
        Ok(())
    }
}
