//! `pawl run --lease`, which runs a command under the holder's lease, and never releases it.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use clap::Parser;
use pawl_lock::Key;

use super::{
    LeaseDirectory,
    protocol::{self, Request, Response, StepTicket},
};
use crate::{
    error::CliError,
    run::{
        RunOptions,
        channel::Channel,
        command::CommandExit,
        guard::{GuardStatus, LockLoss},
        nesting,
        options::{self, CommandOptions, LockOptions},
        platform, repeat_fatal_signal,
        signals::SignalQueue,
        supervise,
        wait::Grant,
    },
    sidecar::SidecarClient,
};

/// The options of `pawl run --lease`. Requiring `--` keeps a key from being taken for the command.
#[derive(Debug, Parser)]
#[command(
    args_override_self = true,
    override_usage = "pawl run --lease [OPTIONS] -- <COMMAND>..."
)]
#[command(mut_arg("words", |words| words.trailing_var_arg(false).last(true)))]
pub(crate) struct StepOptions {
    #[arg(long, required = true)]
    lease: bool,
    #[command(flatten)]
    command: CommandOptions,
}

/// Executes `pawl run --lease`, and returns the exit code.
pub(crate) fn run_step(options: StepOptions) -> Result<u8, CliError> {
    platform::check_process_list()?;
    let directory = LeaseDirectory::from_env()?;
    let Some(holder) = protocol::call(&directory, |is_nested| Request::StartStep { is_nested })?
    else {
        directory.check_outcome()?;
        return Err(CliError::LeaseEnded(
            "the lease was already released".into(),
        ));
    };
    let ticket = match holder.response {
        Response::Started(ticket) => ticket,
        Response::Refused(reason) => return Err(CliError::LeaseEnded(reason)),
        Response::Releasing { .. } | Response::InsideStep => {
            return Err(protocol::unexpected_response());
        }
    };

    warn_of_other_steps(&ticket);

    let key = ticket.payload.key.clone();
    let mut step = RunningStep {
        holder: holder.channel,
        directory,
        was_killed: false,
        loss: None,
    };
    let result = step.run(options.command, ticket, holder.fds);
    step.report_end();

    repeat_fatal_signal(&result)?;
    result
        .map(CommandExit::code)
        .map_err(|error| error.with_key(&key))
}

/// Warns of the running steps that do not enclose this one. Steps may overlap on purpose, but a CI
/// runner also starts the next step when it has given up on one that it could not end.
fn warn_of_other_steps(ticket: &StepTicket) {
    let enclosing = nesting::depth(&nesting::entry(&ticket.payload));
    if let count @ 1.. = ticket.earlier_steps.saturating_sub(enclosing) {
        options::warn(format_args!(
            "this step runs beside other steps of the same lease, which the lock does not keep \
             apart; still running: {count}"
        ));
    }
}

/// A step that the holder counts as running.
struct RunningStep {
    holder: Channel,
    directory: LeaseDirectory,
    was_killed: bool,
    loss: Option<LockLoss>,
}

impl RunningStep {
    /// Runs the command. When this returns, its work has stopped.
    fn run(
        &mut self,
        command: CommandOptions,
        ticket: StepTicket,
        mut keepalives: Vec<OwnedFd>,
    ) -> Result<CommandExit, CliError> {
        if command.guarded_database.is_some() && !ticket.is_exclusive {
            let message =
                "--guard needs an exclusive lock; acquire it without --shared and --permits";
            return Err(CliError::Usage(message.into()));
        }

        let key = Key::try_new(&ticket.payload.key).map_err(io::Error::other)?;
        let sidecar_options = ticket.sidecar.options.clone();
        let options = RunOptions::new(key, LockOptions::default(), command, sidecar_options);
        let sidecar = ticket.sidecar.into_client()?;
        keepalives.push(self.holder.as_fd().try_clone_to_owned()?);

        let mut lease = ticket.lease;
        let mut grant = Grant {
            stream: lease.watch(&sidecar)?,
            lease,
            payload: ticket.payload,
            time_limit: ticket.time_limit,
            keepalives,
            directory: Some(self.directory.clone()),
        };
        let mut signals = SignalQueue::new()?;
        let status = supervise::run_command(&options, &sidecar, &mut grant, &mut signals)?;
        self.conclude(&sidecar, status, ticket.max_hold)
    }

    /// Returns the command's exit, if the lease was valid until then.
    fn conclude(
        &mut self,
        sidecar: &SidecarClient<'_>,
        mut status: GuardStatus,
        max_hold: Duration,
    ) -> Result<CommandExit, CliError> {
        self.was_killed = status.was_killed();
        if status.has_reached_max_hold() {
            return Err(if status.is_stop_requested {
                CliError::StoppedByRelease
            } else {
                CliError::MaxHold(max_hold)
            });
        }

        let loss = match (status.loss, status.exit) {
            (None, Some(exit)) => match status.lease.confirm(sidecar) {
                Ok(()) => return Ok(exit),
                Err(CliError::Lost(cause)) => LockLoss::Reported(cause),
                Err(error) => return Err(error),
            },
            (loss, _) => loss.unwrap_or(LockLoss::Paused),
        };
        self.loss = Some(loss.clone());
        Err(loss.into_step_error())
    }

    /// Tells the holder that the step is over, although a helper daemon may keep the connection.
    fn report_end(self) {
        let request = Request::EndStep {
            was_killed: self.was_killed,
            loss: self.loss,
        };
        // If the holder has died, the lease ends with the last process that has its socket.
        let _ = self.holder.send(&request, &[]);
    }
}
