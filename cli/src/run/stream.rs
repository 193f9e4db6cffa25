//! The stream of server-sent events through which the lease is acquired and held.

use std::{
    io::{self, ErrorKind},
    os::fd::{AsFd, BorrowedFd},
    time::Duration,
};

use pawl_api::{Loss, Problem, Queued};
use rustix::net::{Shutdown, shutdown};

use super::lease::GrantedPayload;
use crate::{
    clock,
    error::CliError,
    poll,
    sidecar::{PendingResponse, SidecarClient},
    text::printable,
};

pub(super) const MEDIA_TYPE: &str = "text/event-stream";

/// The reasons for a loss after which the sidecar keeps the key closed for the `notice` period.
const REASONS_WITH_NOTICE: [&str; 4] = ["draining", "policy_removed", "max_hold", "broken"];

pub(super) enum StreamEvent {
    Queued {
        position: u64,
    },
    /// The backend calls for this waiter fail, until the next `Queued` event.
    Failing(CliError),
    Granted(GrantedPayload),
    Lost {
        detail: String,
        /// Whether the key stays closed for now, which leaves the command time to exit.
        has_notice: bool,
    },
    /// The request was rejected, or the connection closed without a `lost` event.
    Failed(CliError),
}

/// An open event stream. The queue entry or the lease is given up when the last process that has
/// its socket closes it.
pub(super) struct EventStream<'a> {
    sidecar: &'a SidecarClient<'a>,
    response: PendingResponse,
    has_ended: bool,
}

impl<'a> EventStream<'a> {
    pub(super) const fn new(sidecar: &'a SidecarClient<'a>, response: PendingResponse) -> Self {
        Self {
            sidecar,
            response,
            has_ended: false,
        }
    }

    /// Opens the stream at `path`, which only watches a lease, and waits for its first event.
    pub(super) fn watch(
        sidecar: &'a SidecarClient<'a>,
        path: &str,
        timeout: Duration,
    ) -> Result<Self, CliError> {
        let timeout_at = clock::now().saturating_add(timeout);
        let mut response = sidecar.send("GET", path, MEDIA_TYPE, "", timeout)?;

        loop {
            // Read the clock first, so that a response that arrived during a pause is no timeout.
            let remaining = clock::time_until(timeout_at);
            if let Some(first) = response.try_block(sidecar) {
                return first.map(|_| Self::new(sidecar, response));
            } else if remaining.is_zero() {
                return Err(sidecar.unreachable_error(ErrorKind::TimedOut.into()));
            }
            poll::wait_readable(&[response.as_fd()], remaining)?;
        }
    }

    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.response.as_fd()
    }

    /// Ends the stream for all processes that have its socket.
    pub(super) fn shut_down(&self) {
        // This fails only if the connection has ended already.
        let _ = shutdown(self.socket(), Shutdown::Both);
    }

    /// Returns the socket to wait on for the next event, or `None` after the last event.
    pub(super) fn socket_if_open(&self) -> Option<BorrowedFd<'_>> {
        (!self.has_ended).then(|| self.socket())
    }

    /// Returns the next event that has arrived, without blocking.
    pub(super) fn try_next(&mut self) -> Option<StreamEvent> {
        while !self.has_ended {
            let block = self.response.try_block(self.sidecar)?;
            let event = block
                .and_then(|block| self.parse_event(&block))
                .unwrap_or_else(|error| Some(StreamEvent::Failed(error)));

            if let Some(event) = event {
                self.has_ended = matches!(event, StreamEvent::Lost { .. } | StreamEvent::Failed(_));
                return Some(event);
            }
        }
        None
    }

    /// Parses one block of the stream. Returns `None` for keep-alives and irrelevant events.
    fn parse_event(&self, block: &str) -> Result<Option<StreamEvent>, CliError> {
        let field = |name| block.lines().find_map(|line| line.strip_prefix(name));
        let (Some(event), Some(data)) = (field("event: "), field("data: ")) else {
            return Ok(None);
        };

        let (sidecar, data) = (self.sidecar, data.as_bytes());
        Ok(Some(match event {
            "queued" => {
                let Queued { position } = sidecar.parse(data)?;
                StreamEvent::Queued { position }
            }
            "granted" => {
                let payload = GrantedPayload::of(sidecar.parse(data)?);
                let error = || sidecar.unreachable_error(io::Error::other("its grant has no key"));
                StreamEvent::Granted(payload.ok_or_else(error)?)
            }
            "lost" => {
                let Loss { reason, detail } = sidecar.parse(data)?;
                StreamEvent::Lost {
                    detail: printable(&detail),
                    has_notice: REASONS_WITH_NOTICE.contains(&&*reason),
                }
            }
            "failing" => StreamEvent::Failing(CliError::from_outage(&sidecar.parse(data)?)),
            "failed" => StreamEvent::Failed(sidecar.parse::<Problem<'_>>(data)?.into()),
            _ => return Ok(None),
        }))
    }
}
