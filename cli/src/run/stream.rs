//! The stream of server-sent events through which the lease is acquired and held.

use std::{io::BufReader, iter, net::Shutdown, sync::mpsc::Receiver, thread::Scope};

use serde_json::Value;

use super::{lease::GrantedPayload, spawn_forwarder};
use crate::{
    error::CliError,
    show::plain_text,
    sidecar::{SidecarClient, Socket},
};

/// The reasons for a loss after which the sidecar keeps the key closed for the `notice` period.
const REASONS_WITH_NOTICE: [&str; 3] = ["draining", "policy_removed", "max_hold"];

pub(super) enum StreamEvent {
    Queued {
        position: u64,
    },
    Granted(GrantedPayload),
    Lost {
        detail: String,
        /// Whether the key stays closed for now, which leaves the command time to exit.
        has_notice: bool,
    },
    /// The request was rejected, or the connection closed without a `lost` event.
    Failed(CliError),
}

/// An open event stream. Dropping it gives up the queue entry or the lease, even if other processes
/// still have the socket open.
pub(super) struct EventStream<'a> {
    pub(super) socket: &'a Socket,
    events: Receiver<StreamEvent>,
}

impl<'a> EventStream<'a> {
    /// Spawns a thread that reads the response to an acquire, and unparks the calling thread for
    /// each event.
    pub(super) fn spawn(
        scope: &'a Scope<'a, '_>,
        sidecar: &'a SidecarClient<'_>,
        socket: &'a Socket,
    ) -> Result<Self, CliError> {
        let mut reader = None;
        let mut has_ended = false;
        let events = iter::from_fn(move || {
            if has_ended {
                return None;
            }
            let event = read_event(sidecar, socket, &mut reader);
            has_ended = matches!(event, Ok(StreamEvent::Lost { .. }) | Err(_));
            Some(event.unwrap_or_else(StreamEvent::Failed))
        });

        let events = spawn_forwarder(scope, events)?;
        Ok(Self { socket, events })
    }

    /// Returns the next pending event, without blocking.
    pub(super) fn try_next(&self) -> Option<StreamEvent> {
        self.events.try_recv().ok()
    }
}

impl Drop for EventStream<'_> {
    fn drop(&mut self) {
        // An error means that the connection was already closed.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// Blocks until the next relevant event arrives. The first call also reads the response head, and
/// stores the reader in `reader`.
fn read_event<'a>(
    sidecar: &SidecarClient<'_>,
    socket: &'a Socket,
    reader: &mut Option<BufReader<&'a Socket>>,
) -> Result<StreamEvent, CliError> {
    let reader = match reader {
        Some(reader) => reader,
        None => reader.insert(sidecar.read_head(socket)?),
    };
    let malformed = |error: serde_json::Error| sidecar.unreachable_error(error.into());

    loop {
        let block = sidecar.read_block(reader)?;
        let field = |name| block.lines().find_map(|line| line.strip_prefix(name));
        let (Some(event), Some(data)) = (field("event: "), field("data: ")) else {
            continue;
        };

        let data: Value = serde_json::from_str(data).map_err(malformed)?;
        return Ok(match event {
            "queued" => StreamEvent::Queued {
                position: data["position"].as_u64().unwrap_or(1),
            },
            "granted" => {
                // No more keep-alives are sent after the grant, so disable the read timeout.
                socket.set_read_timeout(None)?;
                StreamEvent::Granted(serde_json::from_value(data).map_err(malformed)?)
            }
            "lost" => StreamEvent::Lost {
                detail: plain_text(&data["detail"]),
                has_notice: REASONS_WITH_NOTICE
                    .iter()
                    .any(|reason| data["reason"] == *reason),
            },
            "failed" => return Err(sidecar.problem_to_error(&data)),
            _ => continue,
        });
    }
}
