//! Splits a `text/event-stream` body into its messages.
//!
//! Source: <https://html.spec.whatwg.org/multipage/server-sent-events.html#parsing-an-event-stream>

/// The limit of a message that is not complete yet. A grant of 64 long keys is well below it.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// One server-sent event. It does not implement `Debug`, because a grant contains the lease id.
#[derive(Default)]
pub(super) struct SseMessage {
    pub(super) name: String,
    pub(super) data: Vec<u8>,
}

/// Parses a body that may arrive in any pieces.
#[derive(Default)]
pub(super) struct SseParser {
    line: Vec<u8>,
    message: SseMessage,
}

impl SseParser {
    /// Returns the messages that `data` completes, or `None` if a message is too long.
    pub(super) fn feed(&mut self, data: &[u8]) -> Option<Vec<SseMessage>> {
        let mut messages = Vec::new();
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if !piece.ends_with(b"\n") {
                break;
            }

            let line = self.line.trim_ascii_end();
            if line.is_empty() {
                messages.push(std::mem::take(&mut self.message));
            } else if let Some(name) = line.strip_prefix(b"event:") {
                self.message.name = String::from_utf8_lossy(name.trim_ascii()).into_owned();
            } else if let Some(data) = line.strip_prefix(b"data:") {
                self.message.data.extend_from_slice(data);
                self.message.data.push(b'\n');
            }
            self.line.clear();
        }

        (self.line.len() + self.message.data.len() <= MAX_MESSAGE_BYTES).then_some(messages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_may_have_several_data_lines_that_end_with_crlf() {
        let body = b"event:lost\r\ndata:[1,\r\n: comment\r\ndata:2]\r\n\r\nevent: next";
        let messages = SseParser::default().feed(body).unwrap();

        assert_eq!(messages.len(), 1);
        assert_eq!(messages[0].name, "lost");
        assert_eq!(messages[0].data, b"[1,\n2]\n");
    }

    #[test]
    fn a_message_without_an_end_is_refused() {
        for piece in ["x".repeat(1024), format!("data:{}\n", "x".repeat(1024))] {
            let mut parser = SseParser::default();
            assert!((0..2000).any(|_| parser.feed(piece.as_bytes()).is_none()));
        }
    }
}
