//! A lock that is tied to its connection and reports its state as server-sent events
//! (`text/event-stream`).

use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;

/// Maximum length of an event, in bytes.
const EVENT_LIMIT: usize = 64 << 10;

/// A server-sent event from a [`LockStream`].
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// The event type, such as `queued`, `granted`, `renewed`, `uncertain`, `lost` or `failed`.
    pub name: String,
    /// The JSON payload, or null if the event has none.
    pub data: Value,
}

/// A streaming acquire, which first waits in the queue and then holds the lock. Dropping it leaves
/// the queue or releases the lock.
#[derive(Debug)]
pub struct Stream {
    body: Incoming,
    unread: Vec<u8>,
}

impl Stream {
    pub(super) fn new(body: Incoming) -> Self {
        Self {
            body,
            unread: Vec::new(),
        }
    }

    /// Returns the next event, or `None` if the stream has closed, in which case the lock is no
    /// longer held. Cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            // Events are terminated by an empty line.
            while let Some(end) = self.unread.windows(2).position(|pair| pair == b"\n\n") {
                if let Some(event) = parse(self.unread.drain(..end + 2).as_slice()) {
                    return Some(event);
                }
            }

            if self.unread.len() > EVENT_LIMIT {
                return None;
            }

            let frame = self.body.frame().await?.ok()?;
            self.unread.extend(frame.into_data().unwrap_or_default());
        }
    }
}

/// Parses one event. Returns `None` for a comment, which the sidecar sends only to keep the
/// connection alive.
fn parse(bytes: &[u8]) -> Option<Event> {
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
    Some(Event { name, data })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_a_name_and_data() {
        let event = parse(b"event: granted\nid: 7\ndata: {\"fencingToken\":9}").unwrap();
        assert_eq!(event.name, "granted");
        assert_eq!(event.data["fencingToken"], 9);

        assert_eq!(parse(b": keep-alive"), None);
        assert_eq!(parse(b"event:lost").unwrap().data, Value::Null);
    }
}
