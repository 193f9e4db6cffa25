//! The holder, the process that keeps the lease between the steps, and ends it after the last one.

use std::{
    io::{self, ErrorKind},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixListener,
    },
    thread,
    time::Duration,
};

use super::{
    LeaseDirectory,
    directory::Outcome,
    protocol::{Request, Response, StepTicket},
};
use crate::{
    clock::{self, POLL_INTERVAL},
    duration,
    error::CliError,
    run::{
        RunOptions, channel::Channel, guard::LockLoss, signals::SignalQueue, stream::StreamEvent,
        wait::Grant,
    },
    sidecar::{PrivateSidecar, SidecarClient},
};

/// How often the holder checks its directory, and the clock in case the machine was suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Holder<'a> {
    options: &'a RunOptions,
    sidecar: &'a SidecarClient<'a>,
    grant: Grant<'a>,
    ticket: StepTicket,
    directory: LeaseDirectory,
    listener: UnixListener,
    /// In the order of their arrival.
    clients: Vec<Client>,
    is_release_requested: bool,
    /// Why the lease ends without a release, once that is decided. It is never taken back.
    early_end: Option<EarlyEnd>,
    /// Whether a step's process was killed, whose writes may still be in flight.
    was_killed: bool,
}

struct Client {
    channel: Channel,
    is_running_step: bool,
}

enum EarlyEnd {
    /// The holder or a step has noticed a loss.
    Lost(LockLoss),
    /// The holder ends a valid lease, for this reason.
    Abandoned(String),
}

/// What remains of a holder whose lease has ended.
pub(super) struct HolderExit {
    outcome: Outcome,
    directory: LeaseDirectory,
    /// Clients look for the outcome as soon as these are closed.
    _sockets: (UnixListener, Vec<Client>),
}

impl HolderExit {
    pub(super) fn publish(self) -> io::Result<()> {
        self.directory.write_outcome(&self.outcome)
    }
}

impl<'a> Holder<'a> {
    pub(super) const fn new(
        options: &'a RunOptions,
        sidecar: &'a SidecarClient<'a>,
        grant: Grant<'a>,
        ticket: StepTicket,
        directory: LeaseDirectory,
        listener: UnixListener,
    ) -> Self {
        Self {
            options,
            sidecar,
            grant,
            ticket,
            directory,
            listener,
            clients: Vec::new(),
            is_release_requested: false,
            early_end: None,
            was_killed: false,
        }
    }

    /// Serves clients until the lease is to end and no step is running, and then ends it. No error
    /// leaves this loop (invariant: The work stops before the lock moves).
    pub(super) fn serve(mut self, signals: &mut SignalQueue) -> HolderExit {
        loop {
            self.accept_clients();
            if let Some(end) = self.detect_early_end(signals) {
                self.early_end.get_or_insert(end);
            }
            self.serve_clients();

            if (self.is_release_requested || self.early_end.is_some()) && self.running_steps() == 0
            {
                break;
            }
            if self.wait(signals).is_err() {
                thread::sleep(POLL_INTERVAL);
            }
        }

        HolderExit {
            outcome: self.end_lease().map_err(|error| self.describe(error)),
            directory: self.directory,
            _sockets: (self.listener, self.clients),
        }
    }

    fn wait(&self, signals: &mut SignalQueue) -> io::Result<()> {
        let limit = self.grant.time_limit.filter(|_| self.early_end.is_none());
        let timeout = limit.map_or(Duration::MAX, |limit| clock::time_until(limit.stop_at));

        let clients = self.clients.iter().map(|client| client.channel.as_fd());
        let sockets = clients
            .chain([self.listener.as_fd()])
            .chain(self.grant.stream.socket_if_open());
        signals.wait(sockets, timeout.min(CHECK_INTERVAL))
    }

    fn accept_clients(&mut self) {
        loop {
            match self.listener.accept() {
                Ok((socket, _)) => self.clients.push(Client {
                    channel: OwnedFd::from(socket).into(),
                    is_running_step: false,
                }),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // At the limit of open files, a client stays in the backlog until a step ends.
                Err(_) => return thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn detect_early_end(&mut self, signals: &mut SignalQueue) -> Option<EarlyEnd> {
        let event = self.grant.stream.try_next();
        let mut caught = signals.take().into_iter().map(|caught| caught.signal);
        let signal =
            caught.find(|signal| self.options.check_signal_while_waiting(*signal).is_err());
        let limit = self.grant.time_limit;

        Some(if let Some(StreamEvent::Lost { detail, .. }) = event {
            EarlyEnd::Lost(LockLoss::Reported(detail))
        } else if let Some(StreamEvent::Failed(_)) = event {
            EarlyEnd::Lost(LockLoss::stream_closed())
        } else if limit.is_some_and(|limit| clock::now() >= limit.stop_at) {
            let max_hold = duration::format(self.ticket.max_hold);
            EarlyEnd::Abandoned(format!("it was ended to stay within --max-hold {max_hold}"))
        } else if let Some(signal) = signal {
            let number = signal.as_raw();
            EarlyEnd::Abandoned(format!("the process that held it got signal {number}"))
        } else if self.directory.is_removed() {
            EarlyEnd::Abandoned("the socket in PAWL_LEASE was removed".into())
        } else {
            return None;
        })
    }

    /// Handles one message of each client. The end of a step thus comes before the start of the
    /// next.
    fn serve_clients(&mut self) {
        let mut index = 0;
        while let Some(client) = self.clients.get(index) {
            let is_connected = match client.channel.try_receive_until_closed() {
                Ok(Some(request)) => {
                    self.handle_request(index, request);
                    true
                }
                Ok(None) => true,
                Err(_) => false,
            };

            if is_connected {
                index += 1;
            } else {
                // A step that ends without a message has lost its wrapper.
                self.was_killed |= self.clients.remove(index).is_running_step;
            }
        }
    }

    fn handle_request(&mut self, client: usize, request: Request) {
        // A daemon can outlive the step that has started it.
        let has_steps = self.running_steps() > 0;

        let mut fds = Vec::new();
        let response = match request {
            Request::StartStep { is_nested } => match self.refusal(is_nested && has_steps) {
                Some(reason) => Response::Refused(reason),
                None => {
                    self.ticket.earlier_steps = self.running_steps();
                    self.clients[client].is_running_step = true;
                    fds.push(self.grant.stream.socket());
                    fds.extend(self.sidecar.private.as_ref().map(PrivateSidecar::keepalive));
                    Response::Started(self.ticket.clone())
                }
            },
            Request::EndStep { was_killed, loss } => {
                self.clients[client].is_running_step = false;
                self.was_killed |= was_killed;
                self.early_end = self.early_end.take().or(loss.map(EarlyEnd::Lost));
                return;
            }
            Request::Release { is_nested } if is_nested && has_steps => Response::InsideStep,
            Request::Release { .. } => {
                self.is_release_requested = true;
                Response::Releasing {
                    running_steps: self.running_steps(),
                }
            }
        };

        // If this fails, the client has died or times out.
        let _ = self.clients[client].channel.send(&response, &fds);
    }

    /// Returns why a step must not start. One inside another step is a part of that step's work,
    /// for which a release waits.
    fn refusal(&self, is_inside_step: bool) -> Option<String> {
        let error = match &self.early_end {
            Some(EarlyEnd::Lost(loss)) => loss.clone().into_step_error(),
            Some(EarlyEnd::Abandoned(reason)) => CliError::Lost(reason.clone()),
            None if self.is_release_requested && !is_inside_step => {
                return Some("the lease is being released".into());
            }
            None => return None,
        };
        Some(self.describe(error))
    }

    fn running_steps(&self) -> usize {
        self.clients
            .iter()
            .filter(|client| client.is_running_step)
            .count()
    }

    /// Ends the lease. Fails unless it was valid until a release.
    fn end_lease(&mut self) -> Result<(), CliError> {
        let lease = &mut self.grant.lease;
        let abandoned = match self.early_end.take() {
            Some(EarlyEnd::Lost(loss)) => return Err(loss.into_error(lease.give_up(self.sidecar))),
            Some(EarlyEnd::Abandoned(reason)) => Err(CliError::Lost(reason)),
            None => Ok(()),
        };

        // After a kill the stream just closes, so that the lock delay applies.
        let mut result = lease.confirm(self.sidecar);
        if !self.was_killed {
            result = result.and(lease.release(self.sidecar));
        }
        abandoned.and(result)
    }

    fn describe(&self, error: CliError) -> String {
        error.with_key(self.options.key.as_str()).to_string()
    }
}
