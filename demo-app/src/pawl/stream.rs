//! A lock that is bound to its connection, and the events of its life (`text/event-stream`).

use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;

/// Maximum length of an event, in bytes.
const EVENT_LIMIT: usize = 64 << 10;

/// One event.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// `queued`, `granted`, `renewed`, `uncertain`, `lost`.
    pub name: String,
    /// The data of the event; null if it has none.
    pub data: Value,
}

/// A place in the queue, and then the lock. Dropping it gives up either.
#[derive(Debug)]
pub struct Stream {
    body: Incoming,
    unread: Vec<u8>,
}

impl Stream {
    pub(super) fn new(body: Incoming) -> Self {
        let unread = Vec::new();
        Self { body, unread }
    }

    /// The next event; `None` if the stream has ended, which also ends the lock. Cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            // An empty line ends an event.
            while let Some(end) = self.unread.windows(2).position(|two| two == b"\n\n") {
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

/// Parses one event; `None` for a comment, which only keeps the connection alive.
fn parse(bytes: &[u8]) -> Option<Event> {
    let text = String::from_utf8_lossy(bytes);
    let field = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
            .map(|v| v.strip_prefix(' ').unwrap_or(v))
    };
    let name = field("event")?.to_owned();
    let data = field("data")
        .and_then(|d| serde_json::from_str(d).ok())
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
