//! The guard, the process that is the command's parent and enforces the deadline.
//!
//! The wrapper sends it a [`GuardConfig`], and then a [`GuardOrder`] for each of its decisions. The
//! guard sends a [`GuardStatus`] whenever that changes. It never waits for the wrapper, and prints
//! nothing before it has sent SIGKILL, because a full pipe could block it.

use std::{
    io::{self, ErrorKind},
    iter,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use pawl_lock::Instant;
use rustix::process::{Pid, RawPid, Signal, getpid, getppid, kill_process, setsid};
use serde::{Deserialize, Serialize};

use super::{
    channel::Channel,
    command::{CommandExit, StartGate},
    descendants::Descendants,
    helper,
    lease::HeldLease,
    platform,
    signals::{SignalQueue, SignalSet},
    steps::LeaseDirectory,
    stream::{EventStream, StreamEvent},
    time_limit::StopSchedule,
};
use crate::{
    clock::{self, POLL_INTERVAL},
    error::CliError,
    sidecar::{PendingResponse, SidecarClient, SidecarOptions},
};

/// How long unwanted leftovers may finish on their own before they get SIGTERM. A filter such as
/// `tee` needs a moment to write the command's last output.
const LEFTOVER_GRACE: Duration = Duration::from_millis(300);

/// The first message to the guard. Its file descriptors are the wrapper's end of the channel, the
/// command's standard input, the socket of the event stream, and then the keepalives.
#[derive(Serialize, Deserialize)]
pub(super) struct GuardConfig {
    pub(super) sidecar: SidecarOptions,
    pub(super) lease: HeldLease,
    pub(super) command_inherits_lease: bool,
    pub(super) kill_after: Duration,
    /// The number of the signal that asks the command to exit.
    pub(super) stop_signal: i32,
    /// The schedule of `--max-hold`.
    pub(super) time_limit: Option<StopSchedule>,
    /// The directory of a step's lease.
    pub(super) directory: Option<LeaseDirectory>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum GuardOrder {
    /// Let the command run.
    Start,
    /// Deliver a signal that the wrapper has caught, unless the command has received it too.
    Forward { signal: i32, is_witnessed: bool },
    /// The wrapper waits for the *leftovers*, the processes that remain after the command's exit.
    AwaitLeftovers,
    /// End the leftovers.
    EndLeftovers,
}

/// What the guard knows. Its first status tells the wrapper that the command is ready to start.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct GuardStatus {
    pub(super) lease: HeldLease,
    /// Why the lock is considered lost. Once this is set, the work is being ended.
    pub(super) loss: Option<LockLoss>,
    /// Whether the run has reached `--max-hold`. Once this is set, the work is being ended.
    pub(super) is_timed_out: bool,
    /// Whether `pawl release --stop` has brought that time forward.
    pub(super) is_stop_requested: bool,
    pub(super) exit: Option<CommandExit>,
    /// Whether the leftovers that the wrapper waits for are all helper daemons.
    pub(super) has_only_helpers: bool,
    /// Whether all descendants have exited. This is the last status.
    pub(super) is_finished: bool,
    /// Whether any of them had to be killed.
    pub(super) has_killed: bool,
}

impl GuardStatus {
    pub(super) const fn new(lease: HeldLease) -> Self {
        Self {
            lease,
            loss: None,
            is_timed_out: false,
            is_stop_requested: false,
            exit: None,
            has_only_helpers: false,
            is_finished: false,
            has_killed: false,
        }
    }

    /// Returns whether a process was killed, whose writes may still be in flight. The lease must
    /// then end without a release, so that the lock delay applies.
    pub(super) fn was_killed(&self) -> bool {
        self.has_killed || self.exit == Some(CommandExit::Signal(Signal::KILL.as_raw()))
    }

    /// Returns whether `--max-hold` has ended the run. The lease's own end is near by then, so only
    /// a loss that the sidecar has reported counts instead.
    pub(super) const fn has_reached_max_hold(&self) -> bool {
        self.is_timed_out && !matches!(self.loss, Some(LockLoss::Reported(_)))
    }

    /// Returns whether the guard is ending the work by its own decision.
    pub(super) const fn is_stopping(&self) -> bool {
        self.loss.is_some() || self.is_timed_out
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LockLoss {
    /// The deadline came close, and the sidecar has not moved it.
    NotRenewed,
    /// The time for SIGKILL came before the guard could check the deadline.
    Paused,
    /// The guard has died, so that nothing would enforce the deadline. Only the wrapper sets this.
    GuardDied,
    /// The event stream has ended, for the given reason.
    Reported(String),
}

impl LockLoss {
    pub(super) fn stream_closed() -> Self {
        Self::Reported("the sidecar closed the connection".into())
    }

    /// Explains the loss to a step. Only the request that ends the lease returns the cause of
    /// [`Self::NotRenewed`], and other steps may still be running.
    pub(super) fn into_step_error(self) -> CliError {
        self.into_error("it was not renewed in time; `pawl release` reports why".into())
    }

    /// Explains the loss to the user. `why_not_renewed` is the cause of [`Self::NotRenewed`].
    pub(super) fn into_error(self, why_not_renewed: String) -> CliError {
        CliError::Lost(match self {
            Self::NotRenewed => why_not_renewed,
            Self::Paused => "pawl was stopped or blocked until the deadline".into(),
            Self::GuardDied => "the pawl process that enforces the deadline has died".into(),
            Self::Reported(cause) => cause,
        })
    }
}

/// The state of the guard process. Dropping it kills all descendants.
struct Guard<'a> {
    config: &'a GuardConfig,
    sidecar: &'a SidecarClient<'a>,
    stream: EventStream<'a>,
    /// The pipe that keeps a private sidecar alive, and a step's sockets that keep its lease.
    keepalives: Vec<OwnedFd>,
    signals: SignalQueue,
    wrapper: WrapperLink,
    descendants: Descendants,
    command: Pid,
    /// `None` once the command may run.
    gate: Option<StartGate>,
    caller_group: Option<RawPid>,
    /// Whether somebody has sent SIGTERM to all of the caller's group.
    is_group_terminated: bool,
    /// When the command exited.
    exited_at: Option<Instant>,
    status: GuardStatus,
    time_limit: Option<StopSchedule>,
    stop: StopStage,
    leftovers: LeftoverState,
}

/// How far the guard has got with asking a running command to exit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopStage {
    NotStarted,
    /// The command has got its stop signal at this time, and its descendants have none yet.
    CommandOnly {
        stopped_at: Instant,
    },
    Complete,
}

/// What happens to the processes that remain when the command has exited.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeftoverState {
    /// The wrapper has not decided yet.
    Undecided,
    /// They may keep running.
    Awaited,
    /// They get SIGTERM shortly after the command has exited.
    Unwanted,
    /// They have got SIGTERM.
    Terminated { kill_at: Instant },
}

/// The entry point of the guard process.
pub(super) fn run_guard(wrapper: Pid) -> Result<(), CliError> {
    // SIGCHLD merely wakes the event loop, which then checks its parent.
    let signals = SignalQueue::new()?;
    signals.catch_job_control()?;
    platform::signal_on_parent_death(Signal::CHILD)?;

    // The wrapper has sent the configuration before it started this process.
    let channel: Channel = helper::parent_socket()?;
    let (config, mut fds): (GuardConfig, _) = channel.receive()?;
    let keepalives = fds.split_off(fds.len().min(3));
    let [wrapper_end, stdin, socket] = <[OwnedFd; 3]>::try_from(fds)
        .map_err(|_| io::Error::other("the guard did not receive its file descriptors"))?;
    let sidecar = SidecarClient::for_running_sidecar(&config.sidecar)?;
    let stream = EventStream::new(&sidecar, PendingResponse::resume(socket.into())?);

    let descendants = Descendants::track(stream.socket())?;
    let (command, gate) = StartGate::spawn(stdin)?;
    let mut guard = Guard {
        config: &config,
        sidecar: &sidecar,
        stream,
        keepalives,
        signals,
        wrapper: WrapperLink {
            pid: wrapper,
            channel,
            wrapper_end: wrapper_end.into(),
            last_sent: None,
            is_stopped: false,
        },
        descendants,
        command,
        gate: Some(gate),
        caller_group: platform::process_group(getpid()),
        is_group_terminated: false,
        exited_at: None,
        status: GuardStatus::new(config.lease.clone()),
        time_limit: config.time_limit,
        stop: StopStage::NotStarted,
        leftovers: LeftoverState::Undecided,
    };

    // Leave the session, and not just the group. A parent in another group of the same session
    // would count as a shell, and Ctrl-Z would then stop a command that nobody can continue.
    setsid()?;
    Ok(guard.run()?)
}

impl Guard<'_> {
    /// Runs until no descendant is left.
    fn run(&mut self) -> io::Result<()> {
        while self.reap() && self.wrapper.is_alive() {
            self.check_stop_request();
            self.check_time_limit();
            self.track_lease();
            self.wrapper.send_status(&self.status)?;

            let now = clock::now();
            if now >= self.status.lease.kill_at() {
                self.status.loss.get_or_insert(LockLoss::Paused);
            }
            if now >= self.kill_at() {
                // The limit may have passed since the last check, during a pause or a request.
                self.check_time_limit();
                self.status.has_killed = true;
                break;
            }

            self.execute_orders()?;
            self.stop_command_if_due();
            self.terminate_leftovers_if_due();
            if self.leftovers == LeftoverState::Awaited && !self.status.has_only_helpers {
                let timeout_at = self.scan_timeout_at();
                self.status.has_only_helpers = self.descendants.are_helper_daemons(timeout_at);
                self.wrapper.send_status(&self.status)?;
            }

            let mut wake_at = self.kill_at();
            if self.status.loss.is_none() {
                wake_at = wake_at.min(self.status.lease.refresh_at());
            }
            let sockets = iter::once(self.wrapper.channel.as_fd());
            self.signals.wait(
                sockets.chain(self.stream.socket_if_open()),
                clock::time_until(wake_at).min(POLL_INTERVAL),
            )?;
        }

        self.descendants.kill_all();
        self.status.is_finished = true;
        self.wrapper.set_stopped(false);
        self.wrapper.send_status(&self.status)
    }

    /// Returns when all descendants get SIGKILL.
    fn kill_at(&self) -> Instant {
        let mut earliest = self.status.lease.kill_at();
        if let LeftoverState::Terminated { kill_at } = self.leftovers {
            earliest = earliest.min(kill_at);
        }
        if let Some(limit) = self.time_limit {
            earliest = earliest.min(limit.kill_at);
        }
        earliest
    }

    /// Makes a step's time limit due after `pawl release --stop`.
    fn check_stop_request(&mut self) {
        let directory = self.config.directory.as_ref();
        if !self.status.is_timed_out && directory.is_some_and(LeaseDirectory::is_stop_requested) {
            self.status.is_stop_requested = true;
            self.time_limit = self.time_limit.map(|limit| limit.advanced_to(clock::now()));
        }
    }

    /// Records that the run has reached `--max-hold`, unless its work is being ended already.
    fn check_time_limit(&mut self) {
        let limit = self.time_limit;
        let is_due = limit.is_some_and(|limit| clock::now() >= limit.stop_at);
        if is_due
            && matches!(
                self.leftovers,
                LeftoverState::Undecided | LeftoverState::Awaited
            )
        {
            self.status.is_timed_out = true;
            self.end_leftovers();
        }
    }

    /// Handles the children that have changed their state. Returns whether any descendant remains.
    fn reap(&mut self) -> bool {
        self.descendants.reap(|child, change| {
            // The caller sees only the wrapper, so that has to stop and continue with the command.
            // While it waits for leftovers, it follows them only when the terminal stops the job.
            if child == self.command && self.status.exit.is_none() {
                self.status.exit = CommandExit::from_status(change);
                self.exited_at = self.status.exit.map(|_| clock::now());
                self.wrapper.set_stopped(change.stopped());
            } else if self.leftovers == LeftoverState::Awaited {
                let signal = change.stopping_signal();
                let is_suspended = signal.is_some_and(|signal| signal != Signal::STOP.as_raw());
                self.wrapper.set_stopped(is_suspended);
            }
        })
    }

    /// Handles the end of the stream, refreshes the deadline, and records a loss.
    fn track_lease(&mut self) {
        while let Some(event) = self.stream.try_next() {
            self.handle_event(event);
        }

        let lease = &mut self.status.lease;
        let now = clock::now();
        if self.status.loss.is_none() && lease.refresh_at() <= now && now < lease.kill_at() {
            lease.refresh(self.sidecar, lease.request_timeout());
        }

        if lease.is_sigterm_due() {
            self.record_loss(LockLoss::NotRenewed);
        }
    }

    fn handle_event(&mut self, event: StreamEvent) {
        match event {
            StreamEvent::Lost { detail, has_notice } => {
                if !has_notice {
                    self.status.lease.expire();
                }
                self.record_loss(LockLoss::Reported(detail));
            }
            StreamEvent::Failed(_) => {
                self.record_loss(LockLoss::stream_closed());

                // If the sidecar responds, it may have freed the key when the stream closed.
                // Otherwise it or a forwarder has died, and the key is locked until the deadline.
                if self.status.lease.is_sidecar_responding(self.sidecar) {
                    self.status.lease.expire();
                }
            }
            StreamEvent::Queued { .. } | StreamEvent::Failing(_) | StreamEvent::Granted(_) => {}
        }
    }

    /// Records the first loss of the lock.
    fn record_loss(&mut self, loss: LockLoss) {
        self.status.loss.get_or_insert(loss);
        self.end_leftovers();
    }

    /// Asks a running command and its descendants to exit, after a loss or at the time limit. This
    /// is not called once it is time for SIGKILL, so none of their signal handlers run then.
    ///
    /// The descendants need SIGTERM of their own, because a shell runs its trap only after its
    /// child has exited. They get it at once, as under `timeout`. But a command with another stop
    /// signal first has half of the time to stop its workers in its own way.
    fn stop_command_if_due(&mut self) {
        if !self.status.is_stopping() || self.status.exit.is_some() {
            return;
        }

        let signal = platform::signal_from_raw(self.config.stop_signal)
            .filter(|_| self.gate.is_none())
            .unwrap_or(Signal::TERM);
        let now = clock::now();
        // Until the lease is lost, its deadline keeps moving.
        let expected_kill_at = match self.time_limit {
            Some(limit) if self.status.loss.is_none() => limit.kill_at,
            _ => self.kill_at(),
        };

        match self.stop {
            StopStage::NotStarted if signal != Signal::TERM => {
                self.descendants.stop_command(self.command, signal);
                self.stop = StopStage::CommandOnly { stopped_at: now };
            }
            StopStage::CommandOnly { stopped_at }
                if now < halfway(stopped_at, expected_kill_at) => {}
            StopStage::NotStarted | StopStage::CommandOnly { .. } => {
                // List them first, to leave alone the processes that a trap starts to clean up.
                let processes = self.list_descendants();
                if self.stop == StopStage::NotStarted {
                    self.descendants.stop_command(self.command, signal);
                }
                self.terminate(&processes);
                self.stop = StopStage::Complete;
            }
            StopStage::Complete => {}
        }
    }

    fn execute_orders(&mut self) -> io::Result<()> {
        // Take the signals after the orders, so that they include those that caused an order.
        let orders: Vec<_> = iter::from_fn(|| self.wrapper.channel.try_receive()).collect();
        self.signals.take();

        for order in orders {
            match order {
                GuardOrder::Start => self.start_command()?,
                GuardOrder::Forward {
                    signal,
                    is_witnessed,
                } => self.forward(signal, is_witnessed),
                GuardOrder::AwaitLeftovers if self.status.is_stopping() => {}
                GuardOrder::AwaitLeftovers => self.leftovers = LeftoverState::Awaited,
                GuardOrder::EndLeftovers => self.end_leftovers(),
            }
        }
        Ok(())
    }

    fn start_command(&mut self) -> io::Result<()> {
        // The signals so far may date from the time in the caller's group.
        self.signals.seen = SignalSet::default();

        let mut inherited = Vec::new();
        if self.config.command_inherits_lease {
            inherited.push(self.stream.socket());
            inherited.extend(self.keepalives.iter().map(AsFd::as_fd));
        }

        match self.gate.take_if(|_| !self.status.is_stopping()) {
            Some(gate) => gate.open(&inherited),
            None => Ok(()),
        }
    }

    fn forward(&mut self, signal: i32, is_witnessed: bool) {
        let Some(signal) = platform::signal_from_raw(signal) else {
            return;
        };

        // A signal to the caller's group does not reach the guard. If this one did, its sender
        // picked processes in another way, perhaps by name, which would have missed the command.
        let has_reached_guard = self.signals.seen.remove(signal);
        let has_reached_group = is_witnessed && !has_reached_guard;
        self.is_group_terminated |= has_reached_group && signal == Signal::TERM;

        let has_reached_command =
            has_reached_group && platform::process_group(self.command) == self.caller_group;
        if !has_reached_command {
            self.signal_command(signal);
        }
    }

    fn signal_command(&self, signal: Signal) {
        // The id cannot be reused until the guard has reaped the command. An error means that the
        // command has changed its user.
        if self.status.exit.is_none() {
            let _ = kill_process(self.command, signal);
        }
    }

    /// Returns when a scan of the processes is cut short, because it must not delay SIGKILL
    /// (invariant: The work stops before the lock moves).
    fn scan_timeout_at(&self) -> Instant {
        halfway(clock::now(), self.kill_at())
    }

    /// Lists the descendants that get SIGTERM.
    fn list_descendants(&mut self) -> Vec<platform::ProcessInfo> {
        self.descendants.list(Some(self.scan_timeout_at()))
    }

    fn terminate(&mut self, processes: &[platform::ProcessInfo]) {
        let terminated_group = self.caller_group.filter(|_| self.is_group_terminated);
        self.descendants
            .terminate(processes, terminated_group, self.kill_at());
    }

    fn end_leftovers(&mut self) {
        if !matches!(self.leftovers, LeftoverState::Terminated { .. }) {
            self.leftovers = LeftoverState::Unwanted;
        }
    }

    fn terminate_leftovers_if_due(&mut self) {
        // After a loss there is no time to spare.
        let is_due = self.exited_at.is_some_and(|exited_at| {
            self.status.loss.is_some() || clock::now() >= exited_at.saturating_add(LEFTOVER_GRACE)
        });

        if self.leftovers == LeftoverState::Unwanted && is_due {
            let processes = self.list_descendants();
            self.terminate(&processes);
            let kill_at = clock::now().saturating_add(self.config.kill_after);
            self.leftovers = LeftoverState::Terminated { kill_at };
        }
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.descendants.kill_all();
        self.wrapper.set_stopped(false);
    }
}

fn halfway(start: Instant, end: Instant) -> Instant {
    start.saturating_add(end.saturating_since(start) / 2)
}

/// The guard's connection to the wrapper.
struct WrapperLink {
    pid: Pid,
    channel: Channel,
    /// A copy of the wrapper's end, through which unread statuses can be discarded.
    wrapper_end: Channel,
    last_sent: Option<GuardStatus>,
    /// Whether the guard has stopped the wrapper, and not continued it since.
    is_stopped: bool,
}

impl WrapperLink {
    fn is_alive(&self) -> bool {
        getppid() == Some(self.pid)
    }

    /// Sends the status if it has changed.
    fn send_status(&mut self, status: &GuardStatus) -> io::Result<()> {
        while self.last_sent.as_ref() != Some(status) {
            match self.channel.send(status, &[]) {
                Ok(()) => self.last_sent = Some(status.clone()),
                // The wrapper is stopped. Discard the oldest status, because the wrapper must find
                // the newest deadline when it continues.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.wrapper_end.try_receive::<GuardStatus>();
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Stops or continues the wrapper. If the wrapper stopped itself instead, it could do so just
    /// after the command was continued, and nothing would continue it.
    fn set_stopped(&mut self, is_stopped: bool) {
        if (is_stopped || self.is_stopped) && self.is_alive() {
            let signal = if is_stopped {
                Signal::STOP
            } else {
                Signal::CONT
            };
            // An error means that the wrapper has just died.
            let _ = kill_process(self.pid, signal);
        }
        self.is_stopped = is_stopped;
    }
}
