//! Measures the responses of a Redis server, which use
//! [RESP](https://redis.io/docs/latest/develop/reference/protocol-spec/).
//!
//! The driver must agree on where a response ends. So every length that it might read differently
//! is refused.

use std::io;

use crate::connection::limit::{Framing, ResponseSize};

/// The driver's memory for one value of a response, apart from its text.
const VALUE_BYTES: usize = size_of::<redis::Value>();

/// Finds the end of each response. Every value starts with a line, whose first byte is its type.
#[derive(Default)]
pub(super) struct RespFraming {
    size: ResponseSize,
    /// How many values of the response have been announced, but not started.
    pending_values: usize,
    /// How many bytes of a bulk string are still to come.
    pending_bytes: usize,
    /// The part of the current line that has arrived.
    line: Vec<u8>,
}

impl Framing for RespFraming {
    fn observe(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let length = if self.pending_bytes > 0 {
                let length = self.pending_bytes.min(bytes.len());
                self.pending_bytes -= length;
                length
            } else {
                self.read_line(bytes)?
            };
            bytes = &bytes[length..];

            if self.pending_values == 0 && self.pending_bytes == 0 && self.line.is_empty() {
                self.size = ResponseSize::default();
            }
        }
        Ok(())
    }
}

impl RespFraming {
    /// Reads up to the next line feed, and returns the number of bytes that this took.
    fn read_line(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line_feed = bytes.iter().position(|byte| *byte == b'\n');
        let length = line_feed.map_or(bytes.len(), |index| index + 1);
        self.size.add(length)?;
        self.line.extend_from_slice(&bytes[..length]);

        if let [kind, text @ .., b'\r', b'\n'] = self.line.as_slice() {
            let (values, bytes) = announced_content(*kind, text).ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, "the response is not valid RESP")
            })?;
            self.size.add(values.saturating_mul(VALUE_BYTES))?;
            self.size.add(bytes)?;

            self.pending_values = self.pending_values.saturating_sub(1) + values;
            self.pending_bytes = bytes;
            self.line.clear();
        }
        Ok(length)
    }
}

/// Returns the numbers of values and bytes that follow a line, or `None` if its length is invalid.
fn announced_content(kind: u8, text: &[u8]) -> Option<(usize, usize)> {
    let length = || std::str::from_utf8(text).ok()?.parse::<usize>().ok();
    Some(match kind {
        b'$' | b'*' if text == b"-1" => (0, 0),
        b'$' | b'=' | b'!' => (0, length()?.checked_add("\r\n".len())?),
        b'*' | b'~' | b'>' => (length()?, 0),
        b'%' => (length()?.checked_mul(2)?, 0),
        // Attributes precede the value that they describe.
        b'|' => (length()?.checked_mul(2)?.checked_add(1)?, 0),
        _ => (0, 0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::limit::MAX_RESPONSE_BYTES;

    #[test]
    fn a_response_ends_where_the_driver_ends_it_however_it_is_split() {
        for response in [
            "+OK\r\n",
            "-ERR a\nb\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$4\r\n*9\r\n\r\n",
            "*3\r\n:1\r\n*2\r\n_\r\n$0\r\n\r\n=5\r\ntxt:a\r\n",
            "%1\r\n+a\r\n~1\r\n#t\r\n",
            "|1\r\n+a\r\n+b\r\n,1.5\r\n",
            ">2\r\n+message\r\n!3\r\nERR\r\n",
        ] {
            let bytes = response.as_bytes();
            assert!(redis::parse_redis_value(bytes).is_ok(), "{response:?}");

            for split in 1..bytes.len() {
                let mut framing = RespFraming::default();
                framing.observe(&bytes[..split]).unwrap();
                assert!(!framing.size.is_zero(), "{response:?} ended at {split}");
                framing.observe(&bytes[split..]).unwrap();
                assert!(framing.size.is_zero(), "{response:?} did not end");
            }
        }
    }

    #[test]
    fn large_and_ambiguous_responses_are_refused() {
        let megabyte = format!("$1048576\r\n{}\r\n", "x".repeat(1 << 20));
        for response in [
            format!("${MAX_RESPONSE_BYTES}\r\n"),
            format!("+{}", "x".repeat(MAX_RESPONSE_BYTES)),
            format!("*9\r\n{}", megabyte.repeat(9)),
            "*1000000\r\n".to_owned(),
            "*1000\r\n".repeat(1000),
            "%-1\r\n".to_owned(),
            "* 5\r\n".to_owned(),
        ] {
            let result = RespFraming::default().observe(response.as_bytes());
            assert!(result.is_err(), "{response:.20}");
        }

        // The limit applies to each response, and not to their sum.
        let responses = megabyte.repeat(9);
        RespFraming::default()
            .observe(responses.as_bytes())
            .unwrap();
    }
}
