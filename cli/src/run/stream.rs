//! The stream of server-sent events through which the lease is acquired and held.

use std::{io::BufReader, iter, net::Shutdown, sync::mpsc::Receiver, thread::Scope};

use serde_json::Value;

use super::{feed, lease::Grant};
use crate::{
    failure::Failure,
    show::text,
    sidecar::{Sidecar, Socket},
};

/// The reasons for a loss after which the sidecar keeps the key closed for the `notice` period.
const WITH_NOTICE: [&str; 3] = ["draining", "policy_removed", "max_hold"];

pub(super) enum Event {
    Queued {
        position: u64,
    },
    Granted(Grant),
    Lost {
        detail: String,
        /// Whether the key stays closed for now, which leaves the command time to exit.
        has_notice: bool,
    },
    /// The request was rejected, or the connection closed without a `lost` event.
    Failed(Failure),
}

/// An open event stream. Dropping it gives up the queue entry or the lease, even if other processes
/// still have the socket open.
pub(super) struct Stream<'a> {
    pub(super) socket: &'a Socket,
    events: Receiver<Event>,
}

impl<'a> Stream<'a> {
    /// Spawns a thread that reads the response to an acquire, and unparks the calling thread for
    /// each event.
    pub(super) fn read(
        scope: &'a Scope<'a, '_>,
        sidecar: &'a Sidecar<'_>,
        socket: &'a Socket,
    ) -> Result<Self, Failure> {
        let mut reader = None;
        let mut has_ended = false;
        let events = iter::from_fn(move || {
            if has_ended {
                return None;
            }
            let event = next(sidecar, socket, &mut reader);
            has_ended = matches!(event, Ok(Event::Lost { .. }) | Err(_));
            Some(event.unwrap_or_else(Event::Failed))
        });

        let events = feed(scope, events)?;
        Ok(Self { socket, events })
    }

    /// Returns the next pending event, without blocking.
    pub(super) fn take(&self) -> Option<Event> {
        self.events.try_recv().ok()
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        // An error means that the connection was already closed.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// Blocks until the next relevant event arrives. The first call also reads the response head, and
/// stores the reader in `reader`.
fn next<'a>(
    sidecar: &Sidecar<'_>,
    socket: &'a Socket,
    reader: &mut Option<BufReader<&'a Socket>>,
) -> Result<Event, Failure> {
    let reader = match reader {
        Some(reader) => reader,
        None => reader.insert(sidecar.read_head(socket)?),
    };
    let malformed = |error: serde_json::Error| sidecar.unreachable(error.into());

    loop {
        let block = sidecar.read_block(reader)?;
        let field = |name| block.lines().find_map(|line| line.strip_prefix(name));
        let (Some(event), Some(data)) = (field("event: "), field("data: ")) else {
            continue;
        };

        let data: Value = serde_json::from_str(data).map_err(malformed)?;
        return Ok(match event {
            "queued" => Event::Queued {
                position: data["position"].as_u64().unwrap_or(1),
            },
            "granted" => {
                // No more keep-alives are sent after the grant, so disable the read timeout.
                socket.set_read_timeout(None)?;
                Event::Granted(serde_json::from_value(data).map_err(malformed)?)
            }
            "lost" => Event::Lost {
                detail: text(&data["detail"]),
                has_notice: WITH_NOTICE.iter().any(|reason| data["reason"] == *reason),
            },
            "failed" => return Err(sidecar.problem(&data)),
            _ => continue,
        });
    }
}
