//! The wrapper's part of a term: from the grant to the release.

use std::{
    io, iter,
    os::fd::{AsFd, OwnedFd},
    process::{Child, Command},
    time::Duration,
};

use pawl_lock::{Instant, Occurrence};
use rustix::process::{Pid, Signal};

use super::{
    RunOptions,
    channel::Channel,
    command::{self, CommandExit},
    descendants::Descendants,
    guard::{GuardConfig, GuardOrder, GuardStatus, LockLoss},
    helper,
    lease::{self, GrantedPayload},
    nesting, options,
    signals::{SignalQueue, SignalSet},
    stream::StreamEvent,
    wait::Grant,
    witness::WitnessHandle,
};
use crate::{
    clock::{self, POLL_INTERVAL},
    error::CliError,
    sidecar::{PrivateSidecar, SidecarClient},
};

/// How long leftovers may run before they are reported. Many exit a moment after the command.
const LEFTOVER_REPORT_DELAY: Duration = Duration::from_millis(500);
/// The maximum time to wait for a response of the witness.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the witness is asked about one batch of signals, if more of them keep arriving.
const MAX_WITNESS_REQUESTS: usize = 4;

/// The wrapper's state during a term. Dropping it kills what remains of the command's processes.
struct CommandSupervisor<'a> {
    options: &'a RunOptions,
    signals: &'a mut SignalQueue,
    descendants: Descendants,
    guard: Child,
    channel: Channel,
    /// Keeps the channel connected after the guard's exit. Otherwise the next order would make the
    /// kernel discard the statuses that have not been read.
    _guard_end: OwnedFd,
    witness: WitnessHandle,
    status: GuardStatus,
    stage: TermStage,
    /// Whether the command has succeeded, and left processes that the wrapper then waited for.
    has_awaited_leftovers: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TermStage {
    /// The guard is creating the command's process.
    Preparing,
    Running,
    /// The command has succeeded, and other processes remain. `report_at` is `None` once they have
    /// been reported.
    AwaitingLeftovers {
        report_at: Option<Instant>,
    },
    EndingLeftovers,
    /// No process remains, except for helper daemons and those that `--close` leaves running.
    Finished,
}

/// Runs the command until all of its processes have exited, and then releases the lease. If the run
/// has an occurrence, a success is also marked as done.
pub(super) fn supervise(
    options: &RunOptions,
    sidecar: &SidecarClient<'_>,
    mut grant: Grant<'_>,
    signals: &mut SignalQueue,
) -> Result<CommandExit, CliError> {
    // The stream stays open until all processes have exited (invariant: The work stops before the
    // lock moves).
    let status = run_command(options, sidecar, &mut grant, signals).inspect_err(|_| {
        let _ = grant.lease.release(sidecar);
    })?;
    let was_killed = status.was_killed();
    if let Some(limit) = options.max_hold
        && status.has_reached_max_hold()
    {
        if !was_killed {
            // The outcome is the same if the lease has reached its end in the meantime.
            let _ = status.lease.release(sidecar);
        }
        return Err(CliError::MaxHold(limit));
    }
    let (None, Some(exit)) = (&status.loss, status.exit) else {
        return Err(release_after_loss(sidecar, status));
    };
    grant.lease = status.lease;

    // Many programs exit with 0 even if a signal made them stop early.
    signals.take();
    let is_done = options.occurrence.is_some() && exit == CommandExit::SUCCESS;
    if is_done && !options.is_interrupted_by(signals.seen) {
        return grant.lease.release_and_mark_done(sidecar).map(|()| exit);
    }

    if !was_killed {
        grant.lease.release(sidecar)?;
    }
    if is_done {
        return Err(CliError::NotMarked("it was interrupted by a signal".into()));
    }
    Ok(exit)
}

/// Releases a lease that was lost, and returns the error that explains the loss.
///
/// The sidecar keeps the key closed until it learns that the work has stopped. If the release
/// fails, the key is free at the deadline.
fn release_after_loss(sidecar: &SidecarClient<'_>, status: GuardStatus) -> CliError {
    let GuardStatus { lease, loss, .. } = status;
    if let Some(LockLoss::Reported(cause)) = loss {
        let _ = lease.release(sidecar);
        return CliError::Lost(cause);
    }

    let cause = lease.give_up(sidecar);
    loss.unwrap_or(LockLoss::Paused).into_error(cause)
}

/// Runs the command, and returns the guard's last status. When this returns, even with an error,
/// none of the command's processes remains, except as in [`TermStage::Finished`].
pub(super) fn run_command(
    options: &RunOptions,
    sidecar: &SidecarClient<'_>,
    grant: &mut Grant<'_>,
    signals: &mut SignalQueue,
) -> Result<GuardStatus, CliError> {
    // The grant may be old, if this process was paused.
    if clock::now() >= grant.lease.refresh_at() {
        grant.lease.refresh(sidecar, lease::REQUEST_TIMEOUT);
    }
    match grant.stream.try_next() {
        Some(StreamEvent::Lost { detail, .. }) => return Err(CliError::Lost(detail)),
        Some(StreamEvent::Failed(error)) => return Err(error),
        _ => {}
    }

    CommandSupervisor::start(options, sidecar, grant, signals)?.run()
}

/// Sets the variables for the command, which inherits the guard's environment.
fn set_environment(
    guard: &mut Command,
    options: &RunOptions,
    sidecar: &SidecarClient<'_>,
    grant: &GrantedPayload,
) {
    guard.envs([
        ("PAWL_FENCING_TOKEN", grant.fencing_token.to_string()),
        ("PAWL_KEY", grant.key.clone()),
        nesting::env_var(grant),
    ]);
    sidecar.set_environment(guard);

    let database = options.command.guarded_database;
    guard.envs(database.map(|database| database.env_var(&grant.key, grant.fencing_token)));

    let occurrence = options.occurrence.as_ref().map(Occurrence::as_str);
    let permit = grant.permit.map(|number| number.to_string());
    for (name, value) in [
        ("PAWL_OCCURRENCE", occurrence),
        ("PAWL_PERMIT", permit.as_deref()),
    ] {
        match value {
            Some(value) => guard.env(name, value),
            // An enclosing run may have set it.
            None => guard.env_remove(name),
        };
    }
}

impl<'a> CommandSupervisor<'a> {
    /// Starts the guard and the witness.
    fn start(
        options: &'a RunOptions,
        sidecar: &SidecarClient<'_>,
        grant: &Grant<'_>,
        signals: &'a mut SignalQueue,
    ) -> io::Result<Self> {
        signals.catch_job_control()?;
        let mut descendants = Descendants::track(grant.stream.socket())?;
        descendants.spare_children();

        let config = GuardConfig {
            sidecar: sidecar.options_for_child(),
            lease: grant.lease.clone(),
            command_inherits_lease: !options.command.close,
            kill_after: options.command.kill_after,
            stop_signal: options.stop_signal().as_raw(),
            time_limit: grant.time_limit,
            directory: grant.directory.clone(),
        };
        let (channel, guard_end) = Channel::pair()?;
        let guard_end = OwnedFd::from(guard_end);
        let stdin = io::stdin();
        let mut fds = vec![channel.as_fd(), stdin.as_fd(), grant.stream.socket()];
        fds.extend(sidecar.private.as_ref().map(PrivateSidecar::keepalive));
        fds.extend(grant.keepalives.iter().map(AsFd::as_fd));
        channel.send(&config, &fds)?;

        let mut guard = helper::command(helper::GUARD_ROLE, guard_end.try_clone()?);
        set_environment(&mut guard, options, sidecar, &grant.payload);
        command::pass_arguments(&mut guard, options.argv());
        let mut guard = guard.spawn()?;

        // The witness comes last. `pkill` and `pidof` go by process id, in opposite orders. Either
        // way, the guard has its signal by the time both the wrapper and the witness have theirs.
        let witness = WitnessHandle::start().inspect_err(|_| helper::kill(&mut guard))?;

        Ok(Self {
            options,
            signals,
            descendants,
            guard,
            channel,
            _guard_end: guard_end,
            witness,
            status: GuardStatus::new(config.lease),
            stage: TermStage::Preparing,
            has_awaited_leftovers: false,
        })
    }

    /// Runs the event loop until the term is over, and returns the guard's last status.
    fn run(mut self) -> Result<GuardStatus, CliError> {
        loop {
            // Each step sees everything that happened before what the previous step saw: the guard
            // sends its last status before it exits, and a signal precedes the exit that it causes.
            let now = clock::now();
            let is_guard_alive = self.descendants.spare_all_except(self.guard_pid());
            let has_new_status = self.receive_status();
            if self.stage == TermStage::Preparing {
                self.prepare(has_new_status)?;
            } else {
                self.forward_signals();
            }

            self.handle_exit();
            if self.stage == TermStage::Finished {
                return Ok(self.final_status());
            }

            // Take over if the guard cannot enforce the deadline. Dropping `self` does the rest.
            let kill_at = self.status.lease.kill_at();
            if now >= kill_at || !is_guard_alive {
                if now >= kill_at {
                    self.status.loss.get_or_insert(LockLoss::Paused);
                } else {
                    self.status.loss = Some(LockLoss::GuardDied);
                }
                self.status.has_killed = true;
                return Ok(self.status.clone());
            }

            let timeout = clock::time_until(kill_at).min(POLL_INTERVAL);
            self.signals.wait([self.channel.as_fd()], timeout)?;
        }
    }

    /// Returns the status of a term that is over. If a signal has cut off the processes that the
    /// command left, the run ends with that signal and not with the command's success.
    fn final_status(&self) -> GuardStatus {
        let signal = self.options.interrupting_signal(self.signals.seen);
        let signal = signal.filter(|_| self.has_awaited_leftovers);
        let exit = signal.map(|signal| CommandExit::Signal(signal.as_raw()));

        GuardStatus {
            exit: exit.or(self.status.exit),
            ..self.status.clone()
        }
    }

    fn guard_pid(&self) -> Pid {
        Pid::from_child(&self.guard)
    }

    /// Reads the guard's newest status, and returns whether there was one.
    fn receive_status(&mut self) -> bool {
        let newest = iter::from_fn(|| self.channel.try_receive()).last();
        newest.map(|status| self.status = status).is_some()
    }

    fn send_order(&self, order: &GuardOrder) {
        // An error means that the queue is full, because the guard is stopped or dead. The event
        // loop deals with both.
        let _ = self.channel.send(order, &[]);
    }

    /// Treats signals as during the wait, and starts the command once its process exists. From then
    /// on, every signal that the witness catches has also reached that process.
    fn prepare(&mut self, is_command_ready: bool) -> Result<(), CliError> {
        if is_command_ready {
            // The first response proves that the witness has installed its handlers.
            self.witness.take_signals(self.witness_timeout());
        }
        for (signal, _) in self.take_signals() {
            self.options.check_signal_while_waiting(signal)?;
        }

        if is_command_ready {
            self.send_order(&GuardOrder::Start);
            self.stage = TermStage::Running;
        }
        Ok(())
    }

    fn forward_signals(&mut self) {
        for (signal, is_witnessed) in self.take_signals() {
            let signal = signal.as_raw();
            self.send_order(&GuardOrder::Forward {
                signal,
                is_witnessed,
            });
        }
    }

    /// Returns the signals that are meant for the command, and whether the witness caught each of
    /// them too.
    fn take_signals(&mut self) -> Vec<(Signal, bool)> {
        let mut caught = self.signals.take();
        let mut witnessed = SignalSet::default();

        // A response may include signals that arrived during the request. They belong to this
        // batch, because the witness reports each signal only once.
        let mut has_new_signals = !caught.is_empty();
        for _ in 0..MAX_WITNESS_REQUESTS {
            if !has_new_signals {
                break;
            }
            witnessed.0 |= self.witness.take_signals(self.witness_timeout()).0;

            let new_signals = self.signals.take();
            has_new_signals = !new_signals.is_empty();
            caught.extend(new_signals);
        }

        // The guard sends SIGCONT to the wrapper when the command has been continued. Check the
        // signal too, because macOS reports the latest sender for all pending signals.
        caught
            .into_iter()
            .filter(|caught| {
                caught.signal != Signal::CONT || caught.sender != Some(self.guard_pid())
            })
            .map(|caught| (caught.signal, witnessed.contains(caught.signal)))
            .collect()
    }

    fn witness_timeout(&self) -> Duration {
        let remaining = clock::time_until(self.status.lease.kill_at());
        remaining.clamp(Duration::from_millis(1), WITNESS_TIMEOUT)
    }

    /// Decides what happens to the remaining processes once the command has exited.
    fn handle_exit(&mut self) {
        if self.status.is_finished {
            self.stage = TermStage::Finished;
            return;
        }
        let Some(exit) = self.status.exit else {
            return;
        };

        let may_keep_running = (exit == CommandExit::SUCCESS || self.options.command.close)
            && !self.status.is_stopping()
            && !self.options.standby
            && !self.options.is_interrupted_by(self.signals.seen);

        self.stage = match self.stage {
            TermStage::EndingLeftovers => return,
            _ if !may_keep_running => {
                self.send_order(&GuardOrder::EndLeftovers);
                TermStage::EndingLeftovers
            }
            _ if self.options.command.close || self.status.has_only_helpers => TermStage::Finished,
            TermStage::AwaitingLeftovers { report_at } => {
                if report_at.is_none_or(|report_at| clock::now() < report_at) {
                    return;
                }
                // Even with `--quiet`, because this wait may never end.
                options::warn(format_args!(
                    "the command has succeeded; waiting for {}; use -o to release the lock \
                     without waiting",
                    self.descendants.describe_work(self.guard_pid())
                ));
                TermStage::AwaitingLeftovers { report_at: None }
            }
            _ => {
                self.send_order(&GuardOrder::AwaitLeftovers);
                self.has_awaited_leftovers = true;
                let report_at = Some(clock::now().saturating_add(LEFTOVER_REPORT_DELAY));
                TermStage::AwaitingLeftovers { report_at }
            }
        };
    }
}

impl Drop for CommandSupervisor<'_> {
    fn drop(&mut self) {
        if self.stage == TermStage::Finished {
            helper::kill(&mut self.guard);
        } else {
            self.descendants.kill_all();
        }
    }
}
