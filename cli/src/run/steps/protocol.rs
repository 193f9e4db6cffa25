//! The messages between the holder and its clients. The two sides take turns.

use std::{
    io::ErrorKind,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::LeaseDirectory;
use crate::{
    error::CliError,
    poll,
    run::{
        channel::Channel,
        guard::LockLoss,
        lease::{GrantedPayload, HeldLease},
        nesting,
        time_limit::StopSchedule,
    },
    sidecar::{RESPONSE_TIMEOUT, SidecarAccess},
};

/// `is_nested` says whether a step of the same lease has started the client.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    StartStep {
        is_nested: bool,
    },
    /// The step's work has stopped. There is no response.
    EndStep {
        was_killed: bool,
        loss: Option<LockLoss>,
    },
    Release {
        is_nested: bool,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    /// The step may start. The descriptors are those that keep the lease.
    Started(StepTicket),
    /// The step must not start, for this reason.
    Refused(String),
    /// The holder closes the connection when it has written the outcome.
    Releasing { running_steps: usize },
    /// The release would wait for the step that has started it.
    InsideStep,
}

/// What a step learns of the lease.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StepTicket {
    pub(super) sidecar: SidecarAccess,
    pub(super) payload: GrantedPayload,
    pub(super) lease: HeldLease,
    pub(super) is_exclusive: bool,
    pub(super) max_hold: Duration,
    pub(super) time_limit: Option<StopSchedule>,
    /// How many steps were running when this one started, including those that enclose it.
    #[serde(default)]
    pub(super) earlier_steps: usize,
}

/// A connection on which the holder has responded.
pub(super) struct Exchange {
    pub(super) channel: Channel,
    pub(super) response: Response,
    pub(super) fds: Vec<OwnedFd>,
}

/// Sends the request that `build` makes of `is_nested`. Returns `None` if the holder has exited.
pub(super) fn call(
    directory: &LeaseDirectory,
    build: fn(bool) -> Request,
) -> Result<Option<Exchange>, CliError> {
    let Some(channel) = directory.connect()? else {
        return Ok(None);
    };
    let is_nested = directory
        .entry()
        .is_some_and(|entry| nesting::is_inside(&entry));

    // If the holder has just exited, the read below finds that out.
    let _ = channel.send(&build(is_nested), &[]);
    if !poll::is_readable_within(channel.as_fd(), RESPONSE_TIMEOUT) {
        return Err(CliError::Unavailable(
            "no response from the process that holds the lease in PAWL_LEASE; it may be stopped"
                .into(),
        ));
    }

    match channel.receive() {
        Ok((response, fds)) => Ok(Some(Exchange {
            channel,
            response,
            fds,
        })),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns the error for a response that belongs to another request.
pub(super) fn unexpected_response() -> CliError {
    CliError::Unavailable("unexpected response from the process that holds the lease".into())
}
