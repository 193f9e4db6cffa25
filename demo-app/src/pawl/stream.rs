//! A lock that is tied to its connection and reports its state as server-sent events
//! (`text/event-stream`).

use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;

/// Maximum length of an event, in bytes.
const MAX_EVENT_BYTES: usize = 64 << 10;

/// A server-sent event from a [`LockStream`].
#[derive(Debug, Clone, PartialEq)]
pub struct StreamEvent {
    /// The event type, such as `queued`, `granted`, `renewed`, `uncertain`, `lost` or `failed`.
    pub name: String,
    /// The JSON payload, or null if the event has none.
    pub data: Value,
}

/// A streaming acquire, which first waits in the queue and then holds the lock. Dropping it leaves
/// the queue or releases the lock.
#[derive(Debug)]
pub struct LockStream {
    body: Incoming,
    buffer: Vec<u8>,
}

impl LockStream {
    pub(super) fn new(body: Incoming) -> Self {
        Self {
            body,
            buffer: Vec::new(),
        }
    }

    /// Returns the next event, or `None` if the stream has closed, in which case the lock is no
    /// longer held. Cancel safe.
    pub async fn next(&mut self) -> Option<StreamEvent> {
        loop {
            // Events are terminated by an empty line.
            while let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
                if let Some(event) = parse_event(self.buffer.drain(..end + 2).as_slice()) {
                    return Some(event);
                }
            }

            if self.buffer.len() > MAX_EVENT_BYTES {
                return None;
            }

            let frame = self.body.frame().await?.ok()?;
            self.buffer.extend(frame.into_data().unwrap_or_default());
        }
    }
}

/// Parses one event. Returns `None` for a comment, which the sidecar sends only to keep the
/// connection alive.
fn parse_event(bytes: &[u8]) -> Option<StreamEvent> {
    let text = String::from_utf8_lossy(bytes);
    let field = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
            .map(|value| value.strip_prefix(' ').unwrap_or(value))
    };

    let name = field("event")?.to_owned();
    let data = field("data")
        .and_then(|json| serde_json::from_str(json).ok())
        .unwrap_or_default();
    Some(StreamEvent { name, data })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_a_name_and_data() {
        let event = parse_event(b"event: granted\nid: 7\ndata: {\"fencingToken\":9}").unwrap();
        assert_eq!(event.name, "granted");
        assert_eq!(event.data["fencingToken"], 9);

        assert_eq!(parse_event(b": keep-alive"), None);
        assert_eq!(parse_event(b"event:lost").unwrap().data, Value::Null);
    }
}
