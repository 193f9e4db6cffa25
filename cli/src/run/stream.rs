//! The event stream that the lease is acquired with.

use std::{io::BufReader, iter, net::Shutdown, sync::mpsc::Receiver, thread::Scope};

use serde_json::Value;

use super::{feed, lease::Grant};
use crate::{
    failure::Failure,
    show::text,
    sidecar::{Sidecar, Socket},
};

/// The reasons of a loss after which the sidecar keeps the key closed for the `notice`.
const WITH_NOTICE: [&str; 3] = ["draining", "policy_removed", "max_hold"];

pub(super) enum Event {
    Queued {
        position: u64,
    },
    Granted(Grant),
    Lost {
        detail: String,
        has_notice: bool,
    },
    /// The request was refused, or the connection has ended without `lost`.
    Failed(Failure),
}

/// An open stream. Dropping it gives up the place in the queue or the lease, even if other processes have the socket.
pub(super) struct Stream<'a> {
    pub(super) socket: &'a Socket,
    events: Receiver<Event>,
}

impl<'a> Stream<'a> {
    /// Reads the answer to an acquire on a thread, which unparks the calling thread for each event.
    pub(super) fn read(
        scope: &'a Scope<'a, '_>,
        sidecar: &'a Sidecar<'_>,
        socket: &'a Socket,
    ) -> Result<Self, Failure> {
        let (mut reader, mut has_ended) = (None, false);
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

    /// Takes the next event that has arrived.
    pub(super) fn take(&self) -> Option<Event> {
        self.events.try_recv().ok()
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        // An error means that the connection has ended before.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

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
                // The stream is silent from now on.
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
